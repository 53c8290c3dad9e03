/* One slot of the ring, a recovery from one disk, and the other disks, which return or are given up.

   Properties:
   - A read misses an acknowledged write only if the operator has accepted that: by recovering from an owner that has
     missed the write, or by giving up every owner that has it.
   - Once each disk has returned or was given up, the slot is served.

   Bounds: n0 n1 n2 own the slot, and may have begun to move it to n1 n2 n3. n4 is a read replica. A quorum acknowledges one
   write, at any step of the move. Any node is the survivor. After the recovery, the slot may move to the survivor.

   Left out: epochs and later writes (`ring.pml`), old copies of a disk (`tombstones.pml`), a survivor whose log lacks a
   step of the move, and the hand-off by nodes that are no owners, which only adds copies.

   small: MOVE=1
   full: MOVE=1
   small-broken: MOVE=0 TAKES_ALL_SLOTS
   small-broken: MOVE=0 SERVES_FIRST_DISK
   small-broken: MOVE=0 TRUSTS_EMPTY_DISK
   small-broken: MOVE=1 TRUSTS_FILLING_SURVIVOR
*/

#define BIT(n) (1 << (n))
#define COUNT(set) (((set) & 1) + ((set) >> 1 & 1) + ((set) >> 2 & 1) + ((set) >> 3 & 1) + ((set) >> 4 & 1))
#define IS_QUORUM(set, group) (2 * COUNT((set) & (group)) > COUNT(group))

/* Sets of nodes. */
#define OLD 7
#define NEW 14
#define ALL 31

#define STABLE 0
#define FILL 1
#define SWITCH 2
#define READ_GROUP (step == SWITCH -> NEW : OLD)

byte step, survivor, owners = OLD, has_write, up, given_up;
/* The owners at the recovery that have the write. */
byte needed;
bool is_acknowledged, is_recovered, is_loss_accepted;

active proctype old_cluster() {
    byte set;
end: do
    :: atomic {
        !is_recovered && !is_acknowledged; select(set : 0 .. ALL);
        if
        :: IS_QUORUM(set, OLD) && (step == STABLE || IS_QUORUM(set, NEW)) ->
            has_write = set & (step == STABLE -> OLD : OLD | NEW); is_acknowledged = true;
            printf("the nodes %d acknowledge the write\n", has_write)
        :: else
        fi;
        set = 0
    }
    :: d_step { MOVE && !is_recovered && step == STABLE; step = FILL }
    /* `copy_slot_from_quorum`. Every quorum has the write, once it is acknowledged. */
    :: d_step { !is_recovered && step == FILL; step = SWITCH; has_write = has_write | (is_acknowledged -> BIT(3) : 0) }
    od
}

/* `Slot::has_copy_on` */
#ifdef TAKES_ALL_SLOTS
#define HAS_COPY(n) true
#elif defined(TRUSTS_FILLING_SURVIVOR)
#define HAS_COPY(n) (BIT(n) & (step == STABLE -> OLD : OLD | NEW))
#else
#define HAS_COPY(n) (BIT(n) & (OLD | READ_GROUP))
#endif

active [5] proctype disk() {
    byte n = _pid - 1;
end: do
    /* `plan_change_after_recovery` */
    :: d_step {
        is_acknowledged && !is_recovered;
        printf("the cluster is recovered from n%d\n", n);
        is_recovered = true; survivor = n; up = BIT(n);
        is_loss_accepted = (BIT(n) & (OLD | READ_GROUP)) && !(has_write & BIT(n));
        needed = has_write & READ_GROUP;
        owners = (HAS_COPY(n) -> BIT(n) : READ_GROUP)
    }
    /* `Planner::plan_return_after_recovery`: the node with the files continues as that member. */
    :: d_step {
        is_recovered && !((up | given_up) & BIT(n));
        printf("n%d returns\n", n); up = up | BIT(n);
#ifdef SERVES_FIRST_DISK
        owners = ((owners & BIT(n)) -> owners & up : owners)
#endif
    }
#ifdef TRUSTS_EMPTY_DISK
    :: d_step { is_recovered && !((up | given_up) & BIT(n)); up = up | BIT(n); has_write = has_write & ~BIT(n) }
#endif
    /* `plan_forget_member` */
    :: d_step {
        is_recovered && !((up | given_up) & BIT(n));
        printf("n%d is given up\n", n); given_up = given_up | BIT(n);
        owners = (owners == BIT(n) -> BIT(survivor) : owners & ~BIT(n))
    }
    od
}

active proctype new_cluster() {
    byte set;
end: do
    /* A read, or the fill step of a move, which reads a quorum too. */
    :: atomic {
        is_recovered; select(set : 0 .. ALL);
        if
        :: IS_QUORUM(set & up, owners) ->
            set = set & up & owners;
            assert((set & has_write) || is_loss_accepted || !(needed & ~given_up));
            if
            :: skip
            :: owners = BIT(survivor); has_write = has_write | ((set & has_write) -> BIT(survivor) : 0)
            fi
        :: else
        fi;
        set = 0
    }
    :: d_step { is_recovered && (up | given_up) == ALL; assert(IS_QUORUM(up, owners)) }
    od
}
