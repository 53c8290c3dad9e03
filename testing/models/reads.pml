/* Linearizable reads, while the leader and the voters change.

   Property: the index that a read waits for covers every entry that was committed before the read began.

   Bounds: four nodes, one read, ELECTIONS changes of the leader, WRITES writes, and one change of the voters from
   n0 n1 n2 to n0 n2 n3, through a joint membership. n0 or n1 leads first, so the change removes a follower or the leader.
   With CHANGES=1, the membership stays joint.

   Left out: old disks, and restarts, which lose only the volatile state that an election also resets. An election is one
   step, and so is an append with its response. No step has to happen, which covers partitions and pauses.

   small: ELECTIONS=1 WRITES=0
   full: ELECTIONS=1 WRITES=1
   full: ELECTIONS=2 WRITES=0 CHANGES=1
   small-broken: ELECTIONS=1 WRITES=0 SAMPLES_TERM_EARLY
   full-broken: ELECTIONS=1 WRITES=1 SKIPS_OWN_ENTRY
   small-broken: ELECTIONS=1 WRITES=0 IGNORES_VOTERS
   small-broken: ELECTIONS=1 WRITES=0 KEEPS_OLD_RESPONSES
*/

#define NODES 4
#define TERMS (ELECTIONS + 2)
#ifndef CHANGES
#define CHANGES 2
#endif
#define ENTRIES (1 + ELECTIONS + WRITES + CHANGES)
#define BIT(n) (1 << (n))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

#define OLD 0
#define JOINT 1
#define NEW 2
#define HAS_TWO(set, a, b, c) ((((set) >> a) & 1) + (((set) >> b) & 1) + (((set) >> c) & 1) >= 2)
#define IS_QUORUM(set, voters) \
    ((voters == NEW || HAS_TWO(set, 0, 1, 2)) && (voters == OLD || HAS_TWO(set, 0, 2, 3)))

/* Each entry exists once. A log is known by its last entry, and `voters` is the membership in effect from there on. */
typedef Entry { byte index, term, voters, voters_index };
Entry entries[ENTRIES];
byte entry_count = 1;

typedef Node { byte term, last; bool leads };
Node nodes[NODES];
#define LAST(n) entries[nodes[n].last]

/* What the leader of a term knows. */
typedef Leadership { byte first_index, commit_index, match_index[NODES] };
Leadership terms[TERMS];
#define LEADER(n) terms[nodes[n].term]

byte highest_term = 1, writes, changes, committed;

/* The read. */
mtype = { unborn, requested, confirming, done };
mtype stage = unborn;
byte needed_index, reader, read_term, read_index, responses;

hidden byte i, set;

inline append(n, membership) {
    entries[entry_count].index = LAST(n).index + 1;
    entries[entry_count].term = nodes[n].term;
    entries[entry_count].voters = membership;
    entries[entry_count].voters_index =
        (membership == LAST(n).voters -> LAST(n).voters_index : entries[entry_count].index);
    nodes[n].last = entry_count;
    entry_count++;
    LEADER(n).match_index[n] = LAST(n).index
}

/* openraft commits the entries of its own term that a quorum of the effective membership has. */
inline advance_commit_index(n, stored) {
    set = 0;
    for (i : 0 .. NODES - 1) { set = set | (LEADER(n).match_index[i] >= stored -> BIT(i) : 0) }
    if
    :: IS_QUORUM(set, LAST(n).voters) && stored >= LEADER(n).first_index ->
        LEADER(n).commit_index = MAX(LEADER(n).commit_index, stored);
        committed = MAX(committed, stored)
    :: else
    fi
}

inline finish_read(awaited) {
    printf("the read waits for index %d, and needs %d\n", awaited, needed_index);
    assert(awaited >= needed_index);
    stage = done; needed_index = 0; reader = 0; read_term = 0; read_index = 0; responses = 0
}

#define IS_UP_TO_DATE(a, b) (LAST(a).term > LAST(b).term || LAST(a).term == LAST(b).term && LAST(a).index >= LAST(b).index)
#define IS_RUNNING (stage != done)

#ifdef SKIPS_OWN_ENTRY
#define HAS_COMMITTED_OWN_ENTRY(n) true
#else
#define HAS_COMMITTED_OWN_ENTRY(n) (LEADER(n).commit_index >= LEADER(n).first_index)
#endif
#ifdef IGNORES_VOTERS
#define IS_PAIR_A_QUORUM(a, b) true
#else
#define IS_PAIR_A_QUORUM(a, b) IS_QUORUM(BIT(a) | BIT(b), LAST(a).voters)
#endif

/* `campaign_if_lease_expired`: the nodes in `voting` elect `me`. The model needs no lease. */
#define HAS_VOTE(n) (!(voting & BIT(n)) || IS_UP_TO_DATE(me, n))
proctype election(byte me, voting) {
end: do
    :: d_step {
        IS_RUNNING && highest_term <= ELECTIONS && IS_QUORUM(voting, LAST(me).voters) &&
            HAS_VOTE(0) && HAS_VOTE(1) && HAS_VOTE(2) && HAS_VOTE(3);
        highest_term++;
        printf("n%d wins term %d\n", me, highest_term);
        for (i : 0 .. NODES - 1) {
            if
            :: voting & BIT(i) -> nodes[i].term = highest_term; nodes[i].leads = (i == me)
            :: else
            fi
        }
        LEADER(me).first_index = LAST(me).index + 1;
        append(me, LAST(me).voters)
    }
    od
}

proctype leader(byte me) {
end: do
    /* `append_as_leader` */
    :: d_step { IS_RUNNING && nodes[me].leads && writes < WRITES; writes++; append(me, LAST(me).voters) }
    /* `MembershipController::run`: each step of a change waits until the previous one is committed. */
    :: d_step {
        IS_RUNNING && nodes[me].leads && LAST(me).voters != NEW && changes < CHANGES &&
            LEADER(me).commit_index >= LAST(me).voters_index;
        changes++;
        printf("n%d appends membership %d\n", me, LAST(me).voters + 1);
        append(me, LAST(me).voters + 1)
    }
    /* `request_read_index`: a read begins here. Its request takes this node's term with it, and may arrive at any time. */
    :: d_step { stage == unborn; stage = requested; needed_index = committed; reader = me; read_term = nodes[me].term }
#ifdef SAMPLES_TERM_EARLY
    /* The read shares a request that was sent before it began. */
    :: d_step { stage == unborn; stage = requested; needed_index = committed; reader = me; read_term = 1 }
#endif
    /* `read_index_if_quorum_with_follower` */
    :: d_step {
        stage == requested && reader != me && nodes[me].leads && nodes[me].term == read_term &&
            HAS_COMMITTED_OWN_ENTRY(me) && IS_PAIR_A_QUORUM(me, reader);
        printf("the request of n%d confirms n%d\n", reader, me);
        finish_read(LEADER(me).commit_index)
    }
    /* `run_leadership_checks` begins a round of heartbeats. The worst case is a read that has only just begun. */
    :: d_step {
        stage == unborn && nodes[me].leads;
        stage = confirming; needed_index = committed; reader = me; read_term = nodes[me].term; responses = BIT(me);
        read_index = MAX(LEADER(me).commit_index, LEADER(me).first_index);
#ifdef KEEPS_OLD_RESPONSES
        for (i : 0 .. NODES - 1) { responses = responses | (LEADER(me).match_index[i] > 0 -> BIT(i) : 0) }
#endif
        printf("n%d begins a round of heartbeats\n", me)
    }
    /* A quorum has responded. The leader may have been deposed since, but does not know it. */
    :: d_step {
        stage == confirming && reader == me && nodes[me].term == read_term && IS_QUORUM(responses, LAST(me).voters);
        finish_read(read_index)
    }
    od
}

proctype link(byte from, to) {
end: do
    /* `handle_append_entries`, and its response. */
    :: d_step {
        IS_RUNNING && nodes[from].leads && nodes[from].term >= nodes[to].term && nodes[to].last != nodes[from].last;
        printf("n%d replicates up to %d to n%d\n", from, LAST(from).index, to);
        nodes[to].term = nodes[from].term; nodes[to].leads = false; nodes[to].last = nodes[from].last;
        LEADER(from).match_index[to] = LAST(from).index;
        advance_commit_index(from, LAST(from).index)
    }
    /* A heartbeat of the read's round. */
    :: d_step {
        stage == confirming && reader == from && read_term >= nodes[to].term && !(responses & BIT(to));
        nodes[to].term = read_term; nodes[to].leads = false;
        responses = responses | BIT(to)
    }
    od
}

init {
    byte a, b;
    atomic {
        entries[0].term = 1;
        for (a : 0 .. NODES - 1) {
            nodes[a].term = 1;
            run leader(a);
            for (b : 0 .. NODES - 1) { if :: a != b -> run link(a, b) :: else fi }
            for (b : 3 .. 14) { if :: (b & BIT(a)) && (IS_QUORUM(b, OLD) || IS_QUORUM(b, NEW)) -> run election(a, b) :: else fi }
        }
        if :: nodes[0].leads = true :: nodes[1].leads = true fi
    }
}
