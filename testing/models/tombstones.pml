/* One key of the ring that is deleted, the purge of its tombstone, and old ring files that return.

   Properties:
   - Once a node has purged the tombstone, no owner has the value.
   - The files of a member are never taken for old ones, so intact files always hand off their keys.

   Bounds: n0 and n1 own the key, and one of them deletes it. The files of n1 are copied once, and the copy later starts as
   the new member n2, which stands for a rebuild, for one more machine and for `rejoin`. It hands the key off, or becomes an
   owner. Each node has its own clock, which ends at CLOCK. With RECOVERY, the cluster may get a new id after the copy was
   made, while the copy keeps running in the old cluster.

   Left out: quorums, later writes, delayed messages (`lib/ring-core/tests/horizon.rs` has them), and members that are
   forgotten. A round of anti-entropy is one step, and all nodes learn of a new horizon at once.

   small: CLOCK=3 RECOVERY=1
   full: CLOCK=4 RECOVERY=1
   small-broken: CLOCK=2 RECOVERY=0 TRUSTS_OLD_FILES
   small-broken: CLOCK=2 RECOVERY=0 TRUSTS_OWN_ROUND
   small-broken: CLOCK=2 RECOVERY=1 TRUSTS_OLD_CLUSTER
   full-broken: CLOCK=2 RECOVERY=0 COMMITS_UNRECORDED
   full-broken: CLOCK=3 RECOVERY=0 SKIPS_HAND_OFF
*/

#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define BIT(n) (1 << (n))

/* In this order, merging two records takes the higher one. */
#define NOTHING 0
#define VALUE 1
#define TOMBSTONE 2

/* `RingMember`: the files have seen all deletes before `horizon`, in the history of `cluster`. */
typedef Files { byte record = VALUE, horizon, cluster };
Files files[3];
byte clock[3], settled[3];

byte members = 3, owners = 3, cluster, horizon, horizon_at_recovery, proposal, recorded, deleted_at;
bool is_copied, is_purged;

#define IS_MEMBER(n) (members & BIT(n))
#define IS_OWNER(n) (owners & BIT(n))
#define SETTLED_EVERYWHERE MIN(MIN(settled[0], settled[1]), (IS_MEMBER(2) -> settled[2] : CLOCK))
/* `Layout::deletes_seen_until` */
#ifdef TRUSTS_OLD_CLUSTER
#define SEEN_UNTIL(n) files[n].horizon
#else
#define SEEN_UNTIL(n) (files[n].cluster == cluster -> files[n].horizon : MIN(files[n].horizon, horizon_at_recovery))
#endif

/* `VersionVectorActors::next_timestamp` */
#define HAS_TIME(n) (MAX(clock[n], horizon) < CLOCK)
inline tick(n) { clock[n] = MAX(clock[n], horizon) + 1 }

inline send_to_owners(from) {
    files[0].record = MAX(files[0].record, files[from].record);
    files[1].record = MAX(files[1].record, files[from].record);
    files[2].record = (IS_OWNER(2) -> MAX(files[2].record, files[from].record) : files[2].record)
}

active [3] proctype node() {
    byte n = _pid;
end: do
    :: d_step { IS_MEMBER(n) && HAS_TIME(n); tick(n) }
    :: d_step {
        n < 2 && deleted_at == 0 && HAS_TIME(n);
        tick(n); deleted_at = clock[n]; files[n].record = TOMBSTONE;
        printf("n%d deletes the key at %d\n", n, deleted_at)
    }
    /* `hand_off_slot` */
    :: d_step {
        IS_MEMBER(n) && !IS_OWNER(n) && files[n].record != NOTHING;
        printf("n%d hands the key off\n", n); send_to_owners(n); files[n].record = NOTHING
    }
    /* `copy_slot_from_quorum` */
    :: d_step {
        IS_MEMBER(n) && !IS_OWNER(n);
        printf("n%d becomes an owner\n", n);
        owners = 7; files[n].record = MAX(files[n].record, MAX(files[0].record, files[1].record)); proposal = 0
    }
    /* `run_repair_round`. A round is complete only after the hand-off. */
    :: d_step {
#ifdef SKIPS_HAND_OFF
        IS_MEMBER(n) && settled[n] < clock[n];
#else
        IS_MEMBER(n) && settled[n] < clock[n] && (IS_OWNER(n) || files[n].record == NOTHING);
#endif
        printf("n%d completes a round at %d\n", n, clock[n]);
        if
        :: IS_OWNER(n) ->
            files[n].record = MAX(MAX(files[0].record, files[1].record), (IS_OWNER(2) -> files[2].record : NOTHING));
            send_to_owners(n)
        :: else
        fi;
        settled[n] = clock[n];
#ifdef TRUSTS_OWN_ROUND
        files[n].horizon = clock[n]
#endif
    }
    /* `handle_horizon_proposal` */
    :: d_step {
#ifdef TRUSTS_OWN_ROUND
        IS_MEMBER(n) && proposal != 0 && !(recorded & BIT(n));
#else
        IS_MEMBER(n) && proposal > SEEN_UNTIL(n);
#endif
        printf("n%d records the horizon %d\n", n, proposal);
        files[n].horizon = proposal; files[n].cluster = cluster; recorded = recorded | BIT(n)
    }
    /* `purge_tombstones` */
    :: d_step {
        IS_MEMBER(n) && files[n].record == TOMBSTONE && deleted_at < horizon;
        printf("n%d purges the tombstone\n", n); files[n].record = NOTHING; is_purged = true
    }
    od
}

/* `Planner::advance_horizon`. Each change of the layout drops the proposal. */
active proctype planner() {
end: do
    /* `propose_horizon` */
    :: d_step { SETTLED_EVERYWHERE > MAX(horizon, proposal); proposal = SETTLED_EVERYWHERE; recorded = 0 }
    :: d_step {
#ifdef COMMITS_UNRECORDED
        proposal != 0;
#else
        proposal != 0 && recorded == members;
#endif
        printf("the horizon is %d\n", proposal); horizon = proposal; proposal = 0; recorded = 0
    }
    od
}

active proctype operator() {
end: do
    :: d_step {
        !is_copied;
        printf("n1 is copied\n"); is_copied = true;
        files[2].record = files[1].record; files[2].horizon = files[1].horizon
    }
    /* `plan_change_after_recovery`. The old cluster goes on, and its horizon may reach any value. */
    :: d_step {
        RECOVERY && is_copied && !IS_MEMBER(2) && cluster == 0;
        printf("the cluster is recovered\n");
        cluster = 1; horizon_at_recovery = horizon; proposal = 0;
        files[2].horizon = (SEEN_UNTIL(2) < horizon -> files[2].horizon : CLOCK)
    }
    /* `load_or_reset_member_metadata` */
    :: d_step {
        is_copied && !IS_MEMBER(2);
        printf("the copy starts as n2\n"); members = 7; proposal = 0;
        if
        :: SEEN_UNTIL(2) < horizon ->
#ifndef TRUSTS_OLD_FILES
            printf("n2 quarantines its files\n"); files[2].record = NOTHING;
#endif
            files[2].horizon = horizon; files[2].cluster = cluster
        :: else
        fi
    }
    od
}

#define HAS_VALUE(n) (IS_OWNER(n) && files[n].record == VALUE)
#define SEEMS_OLD(n) (IS_MEMBER(n) && SEEN_UNTIL(n) < horizon)
active proctype checker() {
end: do
    :: d_step {
        assert(!is_purged || !(HAS_VALUE(0) || HAS_VALUE(1) || HAS_VALUE(2)));
        assert(!SEEMS_OLD(0) && !SEEMS_OLD(1) && !SEEMS_OLD(2))
    }
    od
}
