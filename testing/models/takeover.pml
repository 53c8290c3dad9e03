/* A recovered node, the old cluster, and the link between them (`lifecycle/predecessor.rs`).

   Properties:
   - The node takes over a cluster with a quorum only if it has seen no leader since its start, and the link has been down.
   - If the link works and the old cluster has no quorum, the node takes over within LONG rounds.
   - Once it has taken over, it serves after each restart, even if the old cluster is back.

   Bounds: an election takes up to SHORT rounds. Elections, crashes and broken links repeat without limit. The old cluster
   loses its quorum once, and regains it only after the takeover.

   Left out: the old cluster's nodes are one, and the link reaches all of them or none. Fencing is not modeled.

   small: SHORT=2 LONG=6
   full: SHORT=10 LONG=30
   small-broken: SHORT=2 LONG=6 TRUSTS_ONE_ROUND
   small-broken: SHORT=2 LONG=6 TRUSTS_SILENCE
   full-broken: SHORT=2 LONG=6 FORGETS_IN_A_CRASH
   full-broken: SHORT=2 LONG=6 WAITS_FOR_SURVIVORS
   full-broken: SHORT=2 LONG=6 WAITS_AFTER_EACH_START
*/

mtype = { led, electing, survivors, stopped };
mtype old = led;
byte election_rounds;
bool is_cut;

/* `Identity::predecessor`, on the disk */
bool is_pending = true;
/* `Gate` */
bool has_seen_leader;
byte quiet;

bool is_serving, has_taken_over, was_cut;
byte rounds_without_quorum;

#define HAS_QUORUM (old == led || old == electing)

active proctype world() {
end: do
    /* A leader lasts until the next round has seen it. */
    :: d_step { old == led && election_rounds == 0; old = electing; printf("an election begins\n") }
    :: d_step { old == electing; old = led }
    :: d_step { HAS_QUORUM; old = survivors; printf("the quorum is lost\n") }
    :: d_step { old != stopped; old = stopped; printf("the old nodes stop\n") }
    :: d_step { has_taken_over && !HAS_QUORUM; old = led; printf("the old site returns\n") }
    :: d_step { is_cut = !is_cut; was_cut = true; rounds_without_quorum = 0; printf("is_cut = %d\n", is_cut) }
    :: d_step {
        printf("the recovered node restarts\n");
#ifdef FORGETS_IN_A_CRASH
        is_pending = false;
#endif
        is_serving = false; has_seen_leader = false; quiet = 0; was_cut = is_cut; rounds_without_quorum = 0
    }
    od
}

/* `Gate::handle_round` */
active proctype recovered() {
end: do
    :: d_step {
        !is_serving && (old != electing || election_rounds < SHORT);
        election_rounds = (old == electing -> election_rounds + 1 : 0);
        if
        :: !is_pending -> is_serving = true
        :: is_pending && !is_cut && old == led -> has_seen_leader = true; quiet = 0
#ifndef TRUSTS_SILENCE
        :: is_pending && is_cut && has_seen_leader -> quiet = 0
#endif
#ifdef WAITS_FOR_SURVIVORS
        :: is_pending && !is_cut && old == survivors -> quiet = 0
#endif
#ifdef TRUSTS_ONE_ROUND
        :: is_pending && !is_cut && old == electing -> is_serving = true
#endif
        :: else ->
            is_serving = quiet >= (has_seen_leader -> LONG : (!is_cut && old == stopped -> 0 : SHORT));
            quiet++
        fi;

        assert(has_taken_over || !is_serving || !HAS_QUORUM || (!has_seen_leader && was_cut));
        rounds_without_quorum = (!is_serving && !is_cut && !HAS_QUORUM -> rounds_without_quorum + 1 : 0);
        assert(rounds_without_quorum <= LONG);
        assert(is_serving || !has_taken_over);

        has_taken_over = has_taken_over || is_serving;
#ifndef WAITS_AFTER_EACH_START
        is_pending = is_pending && !is_serving
#endif
    }
    od
}
