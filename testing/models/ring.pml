/* One key of the ring, with two writes, a late attempt, restarts, an old disk and a move.

   Properties:
   - A write creates at most one version, however late its attempts arrive.
   - Operations are linearizable: a write's version is newer than all that was acknowledged or read before the write
     began, and a read returns nothing older.

   Bounds: n0 coordinates the first write. With RETRY, n1 coordinates a second attempt of it. With SECOND_WRITE, n2
   coordinates another write, and it coordinates READS reads. Owners forget their votes FORGETS times, which stands for a
   restart or for two minutes. With OLD_DISK, the disk of n1 is copied once and put back once. With MOVE, the key moves from
   n0 n1 n2 to n1 n2 n3. With LATE_TOKENS, the token of each owner is issued at any time, and the owner cannot vote before.
   All of this together is too large, so the runs combine the parts.

   Left out: siblings, tombstones, levels below a quorum, and a client's retry, which has new tokens. A request to an
   owner and its response are one step, which may happen at any time or never. There are no clocks, because no rule may
   depend on them. A reachable node has the last report of the old disk; the guard promises nothing otherwise.

   small: RETRY=1 SECOND_WRITE=1 READS=0 FORGETS=1 OLD_DISK=0 MOVE=0
   small: RETRY=0 SECOND_WRITE=0 READS=1 FORGETS=0 OLD_DISK=1 MOVE=0
   small: RETRY=0 SECOND_WRITE=0 READS=1 FORGETS=0 OLD_DISK=0 MOVE=1
   small: RETRY=1 SECOND_WRITE=0 READS=0 FORGETS=0 OLD_DISK=0 MOVE=1
   full: RETRY=0 SECOND_WRITE=1 READS=2 FORGETS=0 OLD_DISK=0 MOVE=0
   full: RETRY=1 SECOND_WRITE=0 READS=1 FORGETS=2 OLD_DISK=0 MOVE=0
   full: RETRY=1 SECOND_WRITE=1 READS=0 FORGETS=2 OLD_DISK=0 MOVE=0 LATE_TOKENS
   full: RETRY=1 SECOND_WRITE=1 READS=0 FORGETS=1 OLD_DISK=1 MOVE=0
   full: RETRY=1 SECOND_WRITE=0 READS=0 FORGETS=1 OLD_DISK=0 MOVE=1
   full: RETRY=1 SECOND_WRITE=0 READS=0 FORGETS=1 OLD_DISK=0 MOVE=1 LATE_TOKENS
   full: RETRY=0 SECOND_WRITE=1 READS=0 FORGETS=0 OLD_DISK=0 MOVE=1
   full: RETRY=0 SECOND_WRITE=0 READS=1 FORGETS=0 OLD_DISK=1 MOVE=1
   small-broken: RETRY=1 SECOND_WRITE=1 READS=0 FORGETS=2 OLD_DISK=0 MOVE=0 IGNORES_TOKENS
   small-broken: RETRY=0 SECOND_WRITE=0 READS=1 FORGETS=0 OLD_DISK=1 MOVE=0 TRUSTS_OLD_DISK
   small-broken: RETRY=0 SECOND_WRITE=0 READS=1 FORGETS=0 OLD_DISK=0 MOVE=1 FILLS_FROM_ONE
   small-broken: RETRY=0 SECOND_WRITE=0 READS=1 FORGETS=0 OLD_DISK=0 MOVE=1 SKIPS_NEW_OWNERS
   small-broken: RETRY=0 SECOND_WRITE=0 READS=1 FORGETS=0 OLD_DISK=0 MOVE=1 FINISHES_EARLY
   small-broken: RETRY=0 SECOND_WRITE=0 READS=1 FORGETS=0 OLD_DISK=0 MOVE=1 SERVES_OLD_EPOCHS
   small-broken: RETRY=1 SECOND_WRITE=0 READS=0 FORGETS=0 OLD_DISK=0 MOVE=1 RETRIES_AFTER_MOVE
   full-broken: RETRY=0 SECOND_WRITE=0 READS=2 FORGETS=0 OLD_DISK=0 MOVE=0 SKIPS_READ_REPAIR
*/

#define NODES (3 + MOVE)
#define BIT(n) (1 << (n))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

/* The epochs of the slot, and `Slot::read_group` and `Slot::write_groups` in each of them. */
#define BEFORE 0
#define FILL 1
#define SWITCH 2
#define AFTER 3
#define HAS_TWO(set, first) ((((set) >> first) & 1) + (((set) >> (first + 1)) & 1) + (((set) >> (first + 2)) & 1) >= 2)
#define IS_READER(n, epoch) (epoch < SWITCH -> n != 3 : n != 0)
#define IS_HOLDER(n, epoch) (!(n == 3 && epoch == BEFORE) && !(n == 0 && epoch == AFTER))
#define IS_READ_QUORUM(set, epoch) (epoch < SWITCH -> HAS_TWO(set, 0) : HAS_TWO(set, 1))
#ifdef SKIPS_NEW_OWNERS
#define IS_WRITE_QUORUM(set, epoch) (epoch == AFTER -> HAS_TWO(set, 1) : HAS_TWO(set, 0))
#else
#define IS_WRITE_QUORUM(set, epoch) ((epoch == AFTER || HAS_TWO(set, 0)) && (epoch == BEFORE || HAS_TWO(set, 1)))
#endif

/* The operations. A version is 4 * timestamp + the operation that has created it. */
#define FIRST 0
#define REPEATED 1
#define SECOND 2
#define READ 3
#define COORDINATOR(op) (op == READ -> 2 : op)
#define VERSION_AFTER(version, op) (((version) / 4 + 1) * 4 + op)
#define IS_OF_FIRST_WRITE(version) ((version) != 0 && (version) % 4 < SECOND)

/* `vote` is what `RecentWrites` has about the first write: nothing, 1 + an attempt, or that it is stored. */
#define STORED 3
typedef Owner { byte version, epoch, vote; bool has_issued_token, has_forgotten, is_disqualified };
Owner owners[NODES];

mtype = { unborn, sent, collecting, storing, done };
typedef Operation { mtype phase = unborn; byte epoch, version, needed, replies, votes; bool is_known };
Operation ops[4];
#define OP ops[op]

byte epoch, first_epoch, filled_from, completed, created, reads, forgets, disk_copy, disk_steps;

/* `wait_for_version`. An owner enters an epoch only when it must, because until then it serves more late requests. */
#ifdef SERVES_OLD_EPOCHS
#define ACCEPTS_EPOCH(n) true
#else
#define ACCEPTS_EPOCH(n) (owners[n].epoch <= OP.epoch)
#endif
#define SERVES(n) (ACCEPTS_EPOCH(n) && IS_HOLDER(n, OP.epoch) && !owners[n].is_disqualified && !(OP.replies & BIT(n)))
/* `RecentWrites::dedup_status`: a token is valid if its owner has forgotten nothing since it has issued the token. */
#ifdef IGNORES_TOKENS
#define IS_TOKEN_VALID(n) true
#elif defined(LATE_TOKENS)
#define IS_TOKEN_VALID(n) (owners[n].has_issued_token && !owners[n].has_forgotten)
#else
#define IS_TOKEN_VALID(n) (!owners[n].has_forgotten)
#endif
/* `request_record_from_owner` */
#ifdef RETRIES_AFTER_MOVE
#define HAS_MOVED false
#else
#define HAS_MOVED (RETRY && OP.epoch > first_epoch)
#endif
#define MAY_VOTE(n) (op == SECOND || op < SECOND && owners[n].vote == 0 && IS_TOKEN_VALID(n) && !HAS_MOVED)

/* A stored write only takes votes away, so a run with nothing but the two attempts ends when they create a version. */
#define IS_STORING (OP.phase == storing && (SECOND_WRITE || READS))

/* `RingStore::merge` */
inline merge(n, incoming) {
    owners[n].version = MAX(owners[n].version, incoming);
    owners[n].vote = (RETRY && IS_OF_FIRST_WRITE(incoming) -> STORED : owners[n].vote)
}

inline reply(n) { OP.replies = OP.replies | BIT(n); owners[n].epoch = MAX(owners[n].epoch, OP.epoch) }

inline begin_store_phase() { assert(OP.version >= OP.needed); OP.needed = 0; OP.phase = storing; OP.replies = 0; OP.votes = 0; OP.is_known = false }

/* `Record::apply_write` */
inline create_version() {
    OP.version = VERSION_AFTER(OP.version, op);
    printf("operation %d creates version %d\n", op, OP.version);
    assert(OP.version > OP.needed);
    created = created + (op < SECOND);
    assert(created <= 1);
    begin_store_phase()
}

inline finish() {
    printf("operation %d returns version %d\n", op, OP.version);
    completed = MAX(completed, OP.version);
    reads = reads + (op == READ);
    OP.phase = (op == READ && reads < READS -> unborn : done); OP.epoch = 0; OP.version = 0; OP.replies = 0
}

proctype coordinator(byte op) {
end: do
    /* `try_owners_until_success` collects the tokens, and sends the attempts. */
    :: d_step {
        OP.phase == unborn && op != REPEATED;
        OP.phase = sent; OP.needed = completed;
        if
        :: op == FIRST && RETRY -> first_epoch = epoch; ops[REPEATED].phase = sent; ops[REPEATED].needed = completed
        :: else
        fi
    }
    /* `execute_as_owner`, with the layout that the coordinator has, or with the latest one. */
    :: d_step { OP.phase == sent && IS_READER(COORDINATOR(op), owners[COORDINATOR(op)].epoch); OP.phase = collecting; OP.epoch = owners[COORDINATOR(op)].epoch }
    :: d_step { OP.phase == sent && IS_READER(COORDINATOR(op), epoch); OP.phase = collecting; OP.epoch = epoch }
    /* `advance_vote_phase` */
    :: d_step { OP.phase == collecting && !OP.is_known && (OP.votes & BIT(op)) && IS_WRITE_QUORUM(OP.votes, OP.epoch); create_version() }
    /* `advance_read_phase`: a read, or a write that is already stored, writes back what it has found. */
    :: d_step {
        OP.phase == collecting && (op == READ || OP.is_known) && IS_READ_QUORUM(OP.replies, OP.epoch);
        begin_store_phase();
#ifdef SKIPS_READ_REPAIR
        finish()
#endif
    }
    /* `resume_in_new_epoch` */
    :: d_step { IS_STORING && OP.epoch < epoch; OP.epoch = epoch; OP.replies = 0 }
    /* `advance_store_phase` */
    :: d_step { IS_STORING && IS_WRITE_QUORUM(OP.replies, OP.epoch); finish() }
    od
}

proctype request(byte op, n) {
end: do
    /* `handle_read_request`. A coordinator asks itself first. */
    :: d_step {
        OP.phase == collecting && SERVES(n) && (OP.replies != 0 || n == COORDINATOR(op));
        printf("operation %d asks n%d\n", op, n);
        reply(n); OP.version = MAX(OP.version, owners[n].version);
        OP.is_known = OP.is_known || op < SECOND && (owners[n].vote == STORED || IS_OF_FIRST_WRITE(owners[n].version));
        if
        :: MAY_VOTE(n) -> OP.votes = OP.votes | BIT(n); owners[n].vote = (RETRY && op < SECOND -> 1 + op : owners[n].vote)
        :: else
        fi
    }
    /* `merge_if_newer`: an owner accepts an offer, if necessary after it has sent its own copy. */
    :: d_step {
        OP.phase == collecting && op != REPEATED && OP.epoch != SWITCH && OP.votes == BIT(op) && !OP.is_known &&
            SERVES(n) && IS_READER(n, OP.epoch) && MAY_VOTE(n) && !(op == FIRST && IS_OF_FIRST_WRITE(owners[n].version));
        OP.version = MAX(OP.version, owners[n].version);
        create_version(); merge(n, OP.version); reply(n)
    }
    /* `handle_store_request` */
    :: d_step { IS_STORING && SERVES(n); printf("operation %d stores on n%d\n", op, n); merge(n, OP.version); reply(n) }
    od
}

inline forget(n) { owners[n].vote = 0; owners[n].has_forgotten = ops[FIRST].phase != unborn }

proctype owner(byte n) {
end: do
    /* `expire_old_writes`, or a restart. */
    :: d_step { forgets < FORGETS && owners[n].vote != 0; forgets++; printf("n%d forgets its votes\n", n); forget(n) }
#ifdef LATE_TOKENS
    /* `TokenCache::collect`, or `TokenCache::add_missing` before a retry. */
    :: d_step { !owners[n].has_issued_token; owners[n].has_issued_token = true; owners[n].has_forgotten = false }
#endif
    /* `build_progress_report` */
    :: d_step { n != 3 && epoch == SWITCH; owners[n].epoch = SWITCH }
#if MOVE
    /* `copy_slot_from_quorum` */
    :: d_step {
        n != 3 && epoch == FILL && !owners[n].is_disqualified && !HAS_TWO(filled_from, 0);
        filled_from = filled_from | BIT(n); owners[n].epoch = FILL; merge(3, owners[n].version)
    }
#endif
    :: d_step { OLD_DISK && n == 1 && disk_steps == 0; disk_steps++; disk_copy = 4 * owners[n].version + owners[n].epoch }
    /* `GuardState::check_ring_for_rollback`. The epoch is in the log of /kv, which `find_rollback_evidence` covers. */
    :: d_step {
        n == 1 && disk_steps == 1;
        printf("n1 starts from the copy\n");
#ifdef TRUSTS_OLD_DISK
        owners[n].is_disqualified = disk_copy % 4 < owners[n].epoch;
#else
        owners[n].is_disqualified = disk_copy % 4 < owners[n].epoch || disk_copy / 4 < owners[n].version;
#endif
        owners[n].version = disk_copy / 4; owners[n].epoch = disk_copy % 4; forget(n); disk_steps++; disk_copy = 0
    }
    od
}

/* `advance_move` */
#define HAS_SWITCHED(n) (owners[n].epoch == SWITCH)
#ifdef FILLS_FROM_ONE
#define IS_FILLED (filled_from != 0)
#else
#define IS_FILLED HAS_TWO(filled_from, 0)
#endif
#ifdef FINISHES_EARLY
#define SWITCHES_NEEDED 1
#else
#define SWITCHES_NEEDED 2
#endif
proctype planner() {
end: do
    :: d_step { epoch == BEFORE; epoch = FILL }
    :: d_step { epoch == FILL && IS_FILLED; epoch = SWITCH; filled_from = 0 }
    :: d_step { epoch == SWITCH && HAS_SWITCHED(0) + HAS_SWITCHED(1) + HAS_SWITCHED(2) >= SWITCHES_NEEDED; epoch = AFTER }
    od
}

init {
    byte op, n;
    atomic {
        for (op : FIRST .. READ) {
            if
            :: op == FIRST || op == REPEATED && RETRY || op == SECOND && SECOND_WRITE || op == READ && READS ->
                run coordinator(op);
                for (n : 0 .. NODES - 1) { run request(op, n) }
            :: else
            fi
        }
        for (n : 0 .. NODES - 1) { run owner(n) }
        if :: MOVE -> run planner() :: else fi
    }
}
