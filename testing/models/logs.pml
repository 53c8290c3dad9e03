/* Elections and logs, with old disks, restarts and partitions.

   Properties:
   - A node accepts a leader only if Raft would keep no entry that differs from the leader's, and replace no committed one.
   - Once all nodes reach each other, whoever can win an election can also commit. If nobody can, a recovery is advised.
   - Without a rollback, no node is disqualified, not by a deposed leader either, and no recovery is advised.
   - An acknowledged write survives one old disk, and no other node is disqualified, under two assumptions:
     1. The first voter that responds after a start from the copy has a report of the node's last term, and of the
        acknowledged writes that the node had. With less, the property applies only if that voter detects the rollback.
     2. The copy has no stale tail: it does not have both the node's last term, and enough entries that were replaced
        later to reach the last acknowledged write. A report has the index of an entry but not its term, so the guard
        takes the replaced entries for the committed ones. PROMISES_STALE_TAILS drops this assumption, and loses a write.

   Bounds: three voters, logs of ENTRIES entries, ELECTIONS elections, WRITES writes and RESTARTS restarts. The disks of
   OLD_DISKS nodes are copied once, and put back once.

   Left out: changes of the voters, learners, the limit on the number of landmarks, and the election that a node forces
   when it meets a second leader of its term. So is the guard's evidence other than reported terms and indexes: incarnations,
   and the leader's match index. A purge is no step, because a comparison uses only what a purged log keeps. An election
   is one step, and so is an append with the comparison before it and the commit after it. No step has to happen, which
   covers partitions and pauses. Two nodes exchange reports with each vote and append, and a node may report to both peers
   before its rollback; with NO_REPORTS, no report arrives. NO_JUMPS shows that the properties do not depend on the term jump.

   small: ENTRIES=2 ELECTIONS=2 WRITES=2 RESTARTS=0 OLD_DISKS=1
   full: ENTRIES=3 ELECTIONS=3 WRITES=2 RESTARTS=0 OLD_DISKS=1
   full: ENTRIES=2 ELECTIONS=2 WRITES=2 RESTARTS=1 OLD_DISKS=1
   full: ENTRIES=3 ELECTIONS=2 WRITES=2 RESTARTS=0 OLD_DISKS=2 NO_REPORTS NO_JUMPS
   small-broken: ENTRIES=3 ELECTIONS=2 WRITES=2 RESTARTS=0 OLD_DISKS=1 TRUSTS_NEXT_TERM
   small-broken: ENTRIES=2 ELECTIONS=2 WRITES=0 RESTARTS=0 OLD_DISKS=0 TRUSTS_ANY_LEADER
   small-broken: ENTRIES=2 ELECTIONS=1 WRITES=1 RESTARTS=0 OLD_DISKS=1 NEVER_DISQUALIFIES
   full-broken: ENTRIES=3 ELECTIONS=3 WRITES=2 RESTARTS=0 OLD_DISKS=1 NO_LANDMARKS
   full-broken: ENTRIES=3 ELECTIONS=2 WRITES=2 RESTARTS=0 OLD_DISKS=1 IGNORES_CONFLICTS
   full-broken: ENTRIES=3 ELECTIONS=3 WRITES=3 RESTARTS=0 OLD_DISKS=1 PROMISES_STALE_TAILS
*/

#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define BIT(n) (1 << (n))
#define THIRD(a, b) (3 - (a) - (b))

/* The first entry of a term is empty. `run_id` is 0 there, and otherwise that of the leader's process. */
typedef Entry { byte term, run_id, value };
typedef Disk { byte term, voted_for, length, committed, seen_term[3], seen_index[3]; Entry log[ENTRIES] };
typedef Process {
    bool leads, may_vote, is_disqualified, is_term_current;
    byte run_id, asked, checked_term, checked_run_id, term_at_start, length_at_start
};
Disk disks[4 + OLD_DISKS];
Process nodes[3];
#define COPY_OF(n) (3 + (n))
#define EMPTY (3 + OLD_DISKS)

byte highest_term = 1, elections, writes, restarts, copied, rolled_back;

/* The last entry that a leader has committed, while the guard's promise applies. */
Entry acknowledged;
byte acknowledged_length;
bool is_promised = true;
/* The voters whose response to the old disk would end the promise, unless it disqualifies the node. */
byte uninformed;

hidden byte i, a, b, shared_term, contradicts, may_win, can_commit, is_viable;

#define TERM_AT(n, count) ((count) > 0 -> disks[n].log[(count) - 1].term : 1)
#define LAST_TERM(n) TERM_AT(n, disks[n].length)
#define IS_UP_TO_DATE(x, y) (LAST_TERM(x) > LAST_TERM(y) || LAST_TERM(x) == LAST_TERM(y) && disks[x].length >= disks[y].length)
#define DIFFER(x, y, field) (disks[x].log[i].field != disks[y].log[i].field)
#define HAS_ACKNOWLEDGED(n) (acknowledged_length == 0 || disks[n].length >= acknowledged_length && \
    TERM_AT(n, acknowledged_length) == acknowledged.term && disks[n].log[acknowledged_length - 1].value == acknowledged.value)
/* `Landmarks::record_entry`: the entries of a term up to its first write. */
#define IS_LANDMARK(n) (i < disks[n].length && (i < 2 || disks[n].log[i - 2].term != disks[n].log[i].term))

inline copy_log(from, to) {
    disks[to].length = disks[from].length;
    for (i : 0 .. ENTRIES - 1) {
        disks[to].log[i].term = disks[from].log[i].term;
        disks[to].log[i].run_id = disks[from].log[i].run_id;
        disks[to].log[i].value = disks[from].log[i].value
    }
}

inline copy_disk(from, to) {
    copy_log(from, to);
    disks[to].term = disks[from].term; disks[to].voted_for = disks[from].voted_for; disks[to].committed = disks[from].committed;
    for (i : 0 .. 2) { disks[to].seen_term[i] = disks[from].seen_term[i]; disks[to].seen_index[i] = disks[from].seen_index[i] }
}

inline append(n, id, content) {
    i = disks[n].length;
    disks[n].log[i].term = disks[n].term; disks[n].log[i].run_id = id; disks[n].log[i].value = content;
    disks[n].length++
}

/* `Replication::start` */
inline start(n) {
    nodes[n].leads = false; nodes[n].may_vote = false; nodes[n].is_disqualified = false; nodes[n].is_term_current = false;
    nodes[n].run_id = nodes[n].run_id + 3; nodes[n].asked = 0; nodes[n].checked_term = 0; nodes[n].checked_run_id = 0;
    nodes[n].term_at_start = disks[n].term; nodes[n].length_at_start = disks[n].length
}

/* `GuardState::disqualify` */
inline disqualify(n) {
    assert(rolled_back & BIT(n) || !is_promised);
    nodes[n].is_disqualified = true; nodes[n].may_vote = false; nodes[n].leads = false
}

/* A record is only read after a start of its node. Dropping the records that are never read again merges equivalent states. */
#define MAY_START_AGAIN(n) (restarts < RESTARTS || n < OLD_DISKS && !(rolled_back & BIT(n)))
inline drop_unused_records() {
    for (a : 0 .. 2) {
        for (b : 0 .. 2 + OLD_DISKS) {
            if
            :: !MAY_START_AGAIN(a) && nodes[a].asked & BIT(b % 3) ->
                disks[b].seen_term[a] = 0; disks[b].seen_index[a] = 0
            :: else
            fi
        }
    }
    skip
}

/* `report_durable_state_to_replicas` and `merge_report` */
inline report(from, to) {
    if
#ifndef NO_REPORTS
    :: nodes[from].may_vote && nodes[from].asked & BIT(to) && MAY_START_AGAIN(from) ->
        disks[to].seen_index[from] = (disks[from].term > disks[to].seen_term[from] ->
            disks[from].committed : MAX(disks[to].seen_index[from], disks[from].committed));
        disks[to].seen_term[from] = MAX(disks[to].seen_term[from], disks[from].term)
#endif
    :: else
    fi
}

/* A leader that commits must have what earlier leaders have acknowledged. */
inline acknowledge(leader) {
    assert(HAS_ACKNOWLEDGED(leader));
    if
    :: is_promised ->
        acknowledged_length = disks[leader].length;
        acknowledged.term = LAST_TERM(leader); acknowledged.value = disks[leader].log[acknowledged_length - 1].value
    :: else
    fi
}

/* From here on, HAS_ACKNOWLEDGED is true of every log. */
inline end_promise() { is_promised = false; uninformed = 0; acknowledged_length = 0; acknowledged.term = 0; acknowledged.value = 0 }

/* The two assumptions of the promise. If `n` lacks the acknowledged entry, both other nodes have it. */
#define IS_INFORMED(peer, n) (disks[peer].seen_term[n] == disks[n].term && \
    (!HAS_ACKNOWLEDGED(n) || disks[peer].seen_index[n] >= acknowledged_length))
#ifdef PROMISES_STALE_TAILS
#define HAS_STALE_TAIL(n) false
#else
#define HAS_STALE_TAIL(n) (disks[COPY_OF(n)].term == disks[n].term && disks[COPY_OF(n)].length >= acknowledged_length && \
    HAS_ACKNOWLEDGED(n) && !HAS_ACKNOWLEDGED(COPY_OF(n)))
#endif

inline roll_back(n) {
    printf("n%d starts from the copy\n", n);
    if
    :: rolled_back != 0 -> end_promise()
    :: else -> for (a : 0 .. 2) { uninformed = uninformed | (a != n && (!IS_INFORMED(a, n) || HAS_STALE_TAIL(n)) -> BIT(a) : 0) }
    fi;
    rolled_back = rolled_back | BIT(n); copy_disk(COPY_OF(n), n); start(n); copy_disk(EMPTY, COPY_OF(n)); drop_unused_records()
}

/* `compare_committed_entry` and `Landmarks::find_fork`. They use no value, so `leader` may have purged any part of its log. */
inline compare(leader, follower) {
    contradicts = disks[leader].length < disks[follower].committed ||
        TERM_AT(leader, disks[follower].committed) != TERM_AT(follower, disks[follower].committed) ||
        nodes[leader].leads && LAST_TERM(follower) == disks[leader].term && disks[follower].length > disks[leader].length;
#ifndef NO_LANDMARKS
    shared_term = 0;
    for (i : 0 .. ENTRIES * ENTRIES - 1) {
        shared_term = (disks[leader].log[i / ENTRIES].term == disks[follower].log[i % ENTRIES].term ->
            MAX(shared_term, disks[leader].log[i / ENTRIES].term) : shared_term)
    }
    for (i : 0 .. ENTRIES - 1) {
        contradicts = contradicts || i < disks[leader].length && i < disks[follower].length &&
            disks[leader].log[i].term <= shared_term && disks[follower].log[i].term <= shared_term &&
            (IS_LANDMARK(leader) || IS_LANDMARK(follower)) && (DIFFER(leader, follower, term) || DIFFER(leader, follower, run_id))
    }
#endif
}

/* `Lineage::may_vote_for` compares the logs only if the candidate has entries of a later term. */
#define VOTER_COMPARES(candidate, voter) (LAST_TERM(candidate) > TERM_AT(voter, disks[voter].committed))
#ifdef TRUSTS_NEXT_TERM
#define IS_CHECKED(leader, n) (nodes[n].checked_term != 0 && disks[leader].term <= nodes[n].checked_term + 1)
#else
#define IS_CHECKED(leader, n) (nodes[n].checked_term == disks[leader].term && nodes[n].checked_run_id == nodes[leader].run_id)
#endif
/* `handle_sample`: a round of heartbeats needs the third voter, because `follower` responds only after the comparison. */
#ifdef TRUSTS_ANY_LEADER
#define IS_CONFIRMED(leader, follower) true
#else
#define IS_CONFIRMED(leader, follower) (nodes[THIRD(leader, follower)].may_vote && \
    IS_CHECKED(leader, THIRD(leader, follower)) && disks[THIRD(leader, follower)].term == disks[leader].term)
#endif
/* `check_named_entries`: a request can name an entry that no log with the committed entries of `n` has. */
#define NAMED(leader, n) (disks[leader].length < disks[n].committed -> disks[leader].length : disks[n].committed)
#define NAMES_CONTRADICTION(leader, n) (disks[leader].term >= disks[n].term && \
    (TERM_AT(leader, NAMED(leader, n)) > TERM_AT(n, disks[n].committed) || \
     disks[leader].length >= disks[n].committed && TERM_AT(leader, disks[n].committed) < TERM_AT(n, disks[n].committed)))
#ifdef NO_JUMPS
#define JUMPS(x, y) false
#else
#define JUMPS(x, y) (!nodes[x].is_term_current && !nodes[y].is_term_current)
#endif

proctype link(byte me, peer) {
end: do
    /* `decide_if_node_may_vote` and `is_record_superseded` */
    :: d_step {
        !(nodes[me].asked & BIT(peer)) && !nodes[me].is_disqualified;
        printf("n%d asks n%d what it remembers\n", me, peer);
        nodes[me].asked = nodes[me].asked | BIT(peer);
        if
#ifndef NEVER_DISQUALIFIES
        :: disks[peer].seen_term[me] >= LAST_TERM(me) &&
            (disks[peer].seen_term[me] > nodes[me].term_at_start || disks[peer].seen_index[me] > nodes[me].length_at_start) ->
            disqualify(me)
#endif
        :: else ->
            if
            :: rolled_back & BIT(me) && uninformed & BIT(peer) -> end_promise()
            :: else -> uninformed = (rolled_back & BIT(me) -> 0 : uninformed)
            fi;
            nodes[me].may_vote = true
        fi;
        drop_unused_records()
    }
    /* `skip_forgotten_terms` and `handle_vote_request` */
    :: d_step {
        elections < ELECTIONS && nodes[me].may_vote && nodes[peer].may_vote && !nodes[me].leads &&
            disks[me].length < ENTRIES && IS_UP_TO_DATE(me, peer);
        compare(me, peer);
        if
        :: contradicts && VOTER_COMPARES(me, peer)
        :: else ->
            elections++;
            disks[me].term = (JUMPS(me, peer) -> highest_term + 2 : MAX(disks[me].term, disks[peer].term) + 1);
            printf("n%d wins term %d with the vote of n%d\n", me, disks[me].term, peer);
            highest_term = MAX(highest_term, disks[me].term);
            disks[peer].term = disks[me].term; disks[me].voted_for = me; disks[peer].voted_for = me;
            nodes[me].leads = true; nodes[peer].leads = false; nodes[me].is_term_current = true;
            append(me, 0, 0); report(me, peer); report(peer, me)
        fi
    }
    /* `handle_lineage_error`, after a request of a leader or in `query_peers_before_voting`. The leader may be deposed. */
    :: d_step {
        nodes[me].leads && !nodes[peer].is_disqualified && !IS_CHECKED(me, peer) && disks[me].term >= nodes[peer].checked_term;
        compare(me, peer);
        if
        :: contradicts && IS_CONFIRMED(me, peer) || nodes[peer].may_vote && NAMES_CONTRADICTION(me, peer) ->
            printf("n%d finds that it has diverged from n%d\n", peer, me);
            disqualify(peer)
        :: else
        fi
    }
    /* `Lineage::check_request`, and then the entries or a snapshot. The follower learns of their commit with the next request. */
    :: d_step {
        nodes[me].leads && nodes[peer].may_vote &&
            (disks[me].term > disks[peer].term || disks[me].term == disks[peer].term && disks[peer].voted_for == me);
        printf("n%d replicates to n%d\n", me, peer);
        compare(me, peer);
        if
        :: contradicts && !IS_CHECKED(me, peer)
        :: else ->
            for (i : 0 .. ENTRIES - 1) {
                assert(i >= disks[peer].committed || !DIFFER(me, peer, term));
                assert(DIFFER(me, peer, term) || !DIFFER(me, peer, value));
                assert(DIFFER(me, peer, term) || i >= disks[me].length || TERM_AT(me, i) == TERM_AT(peer, i));
                assert(i < disks[me].length || disks[peer].log[i].term != disks[me].term)
            }
            copy_log(me, peer); acknowledge(me);
            disks[peer].term = disks[me].term; disks[peer].voted_for = me;
            disks[peer].committed = MAX(disks[peer].committed, disks[me].committed); disks[me].committed = disks[me].length;
            nodes[peer].leads = false; nodes[peer].is_term_current = true;
            nodes[peer].checked_term = disks[me].term; nodes[peer].checked_run_id = nodes[me].run_id;
            report(me, peer); report(peer, me)
        fi
    }
    od
}

proctype machine(byte me) {
end: do
    /* `append_as_leader` */
    :: d_step {
        nodes[me].leads && writes < WRITES && disks[me].length < ENTRIES;
        writes++; printf("n%d appends write %d\n", me, writes); append(me, nodes[me].run_id, writes)
    }
    :: d_step { restarts < RESTARTS; restarts++; printf("n%d restarts\n", me); start(me); drop_unused_records() }
    :: d_step { me < OLD_DISKS && !(copied & BIT(me)); copied = copied | BIT(me); printf("n%d is copied\n", me); copy_disk(me, COPY_OF(me)); skip }
    :: d_step { copied & ~rolled_back & BIT(me); roll_back(me) }
    /* The last report has also reached a voter that lacks the entries. */
    :: d_step {
        copied & ~rolled_back & BIT(me);
        printf("n%d reports to both peers\n", me); report(me, (me + 1) % 3); report(me, (me + 2) % 3); roll_back(me)
    }
    od
}

/* What would happen if the leader were lost now, and all nodes reached each other. This step changes nothing. */
active proctype healed_network() {
end: do
    :: d_step {
        is_viable = false;
        for (a : 0 .. 2) {
            may_win = false; can_commit = false;
            for (b : 0 .. 2) {
                if
                :: a != b && !nodes[a].is_disqualified && !nodes[b].is_disqualified ->
                    compare(a, b);
                    can_commit = can_commit || !contradicts;
                    /* Whoever could win an election with the nodes that already vote has the acknowledged entry. */
                    assert(HAS_ACKNOWLEDGED(a) || !nodes[a].may_vote || !nodes[b].may_vote || !IS_UP_TO_DATE(a, b) ||
                        contradicts && VOTER_COMPARES(a, b));
#ifdef IGNORES_CONFLICTS
                    contradicts = contradicts && VOTER_COMPARES(a, b);
#endif
                    /* `Lineage::find_conflicts` has run, so `may_vote_for` compares with each conflicting candidate. */
                    may_win = may_win || IS_UP_TO_DATE(a, b) && !contradicts
                :: else
                fi
            }
            assert(!may_win || can_commit);
            is_viable = is_viable || may_win
        }
        /* `is_deadlocked` and `has_too_few_eligible_voters` advise a recovery if no candidate is viable. */
        assert(is_viable || rolled_back != 0)
    }
    od
}

init {
    byte n;
    atomic {
        for (n : 0 .. 2) {
            disks[n].term = 1;
            nodes[n].may_vote = true; nodes[n].is_term_current = true; nodes[n].run_id = n + 1; nodes[n].asked = 7; nodes[n].checked_term = 1;
            run machine(n); run link(n, (n + 1) % 3); run link(n, (n + 2) % 3)
        }
    }
}
