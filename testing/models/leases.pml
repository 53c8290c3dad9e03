/* One lease, with pauses, restarts, renewals that overtake unapplied entries, and changes of the leader.

   Properties:
   - The lease does not expire before its TTL has passed since the grant, or since a successful renewal was sent.
   - An outage does not count toward that TTL, except for MAX_GAP of it. Unless a node restarts, a lease that is live when
     the outage begins can still be renewed for MAX_GAP after it.
   - A renewal that is sent after the lease has ended does not succeed.
   - With IS_INHERITED, the lease comes from before a restore or a recovery. No renewal succeeds or restarts its timer, but it
     still gets its TTL.

   Bounds: two nodes that can lead, TICKS ticks of time, one outage that is longer than the TTL, RENEWALS renewals, one
   revocation, WRITES other writes, ELECTIONS changes of the leader and RESTARTS restarts. IS_LOGGED selects a long lease
   instead of a short one. IS_KEY also takes its timer away: a key with a TTL expires by the log time alone.

   Left out: clocks that run at different speeds, and Raft itself. There is one log, which commits an entry at once, and
   only the latest leader is confirmed or can append. No step has to happen, which covers pauses of any length.

   small: IS_LOGGED=0 TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=1 RESTARTS=0
   small: IS_LOGGED=1 TICKS=2 RENEWALS=0 WRITES=1 ELECTIONS=1 RESTARTS=1
   small: IS_LOGGED=1 IS_KEY TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=1 RESTARTS=0
   small: IS_LOGGED=0 IS_INHERITED TICKS=1 RENEWALS=1 WRITES=0 ELECTIONS=1 RESTARTS=0
   full: IS_LOGGED=1 IS_INHERITED TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=1 RESTARTS=1
   full-broken: IS_LOGGED=0 IS_INHERITED TICKS=0 RENEWALS=1 WRITES=1 ELECTIONS=0 RESTARTS=0 OVERTAKES_INHERITANCE
   full: IS_LOGGED=0 TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=2 RESTARTS=0
   full: IS_LOGGED=0 TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=1 RESTARTS=1
   full: IS_LOGGED=1 TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=2 RESTARTS=0
   full: IS_LOGGED=1 TICKS=2 RENEWALS=0 WRITES=1 ELECTIONS=2 RESTARTS=1
   full: IS_LOGGED=1 IS_KEY TICKS=2 RENEWALS=1 WRITES=1 ELECTIONS=1 RESTARTS=0
   full: IS_LOGGED=1 IS_KEY TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=2 RESTARTS=0
   full: IS_LOGGED=1 IS_KEY TICKS=2 RENEWALS=0 WRITES=1 ELECTIONS=2 RESTARTS=1
   small-broken: IS_LOGGED=1 IS_KEY TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=0 RESTARTS=0 IGNORES_LATER_RENEWALS
   full-broken: IS_LOGGED=1 IS_KEY TICKS=0 RENEWALS=0 WRITES=0 ELECTIONS=0 RESTARTS=0 LOG_TIME_COUNTS_OUTAGES
   small-broken: IS_LOGGED=0 TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=1 RESTARTS=0 KEEPS_SHORT_DEADLINES
   full-broken: IS_LOGGED=0 TICKS=2 RENEWALS=1 WRITES=0 ELECTIONS=2 RESTARTS=0 IGNORES_TERM_OF_EXPIRY
   small-broken: IS_LOGGED=0 TICKS=0 RENEWALS=1 WRITES=0 ELECTIONS=0 RESTARTS=0 OVERTAKES_THE_END
   small-broken: IS_LOGGED=0 TICKS=0 RENEWALS=0 WRITES=0 ELECTIONS=0 RESTARTS=0 IGNORES_OUTAGES
   small-broken: IS_LOGGED=0 TICKS=1 RENEWALS=0 WRITES=0 ELECTIONS=0 RESTARTS=0 HAS_NO_GRACE_PERIOD
   full-broken: IS_LOGGED=1 IS_KEY TICKS=1 RENEWALS=0 WRITES=0 ELECTIONS=0 RESTARTS=0 HAS_NO_GRACE_PERIOD
   small-broken: IS_LOGGED=1 TICKS=0 RENEWALS=0 WRITES=1 ELECTIONS=1 RESTARTS=0 LOG_TIME_COUNTS_OUTAGES
*/

#define TTL 2
#define MAX_GAP 1
#define OUTAGE (TTL + MAX_GAP + 1)
#define ENTRIES (ELECTIONS + RENEWALS + WRITES + 2)
#define NOBODY 2
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

mtype = { blank, write, renew, revoke, expire };
/* `is_void` marks an expiry that `expire_leases` ignores, and a renewal that finds no lease. */
typedef Entry { mtype kind; byte time; bool is_void };
Entry log[ENTRIES];
byte length, term = 1, leader;

typedef Node {
    byte applied, log_time;
    /* The term in which this node believes that it leads or 0, and the index of that term's first entry. */
    byte leads_in, own_first_index;
    /* `Lessor` */
    bool has_lease;
    byte deadline, renewed_at_log_time, last_contact, paused_time, grace_end, expiry_time, prepared_term;
    /* `LogClock` */
    bool has_reference; byte reference_at, reference_log_time
};
Node nodes[2];
#define ME nodes[me]

/* The one expiry that is decided. */
byte expiry_node, expiry_term, expiry_seen;

byte now, ticks, writes, renewals, restarts;
bool had_outage, has_revoked, has_proposed_expiry;

/* What clients may rely on: how much longer the lease lives, by the last renewal and by the pending one. */
byte promised = TTL, pending;
bool has_ended, has_expired;

hidden byte i;
hidden byte found;

inline pass_time(length_of_time, counted) {
    now = now + length_of_time;
    promised = (promised > counted -> promised - counted : 0);
    pending = (pending > counted -> pending - counted : 0)
}

#define OPEN_PAUSE(n) (now - nodes[n].last_contact > MAX_GAP -> now - nodes[n].last_contact - MAX_GAP : 0)
/* `Lessor::unpaused` */
#define UNPAUSED(n) (now - nodes[n].paused_time - OPEN_PAUSE(n))
#ifdef LOG_TIME_COUNTS_OUTAGES
#define LOG_CLOCK(n) now
#else
#define LOG_CLOCK(n) UNPAUSED(n)
#endif
#ifdef IGNORES_OUTAGES
#define TIMER_CLOCK(n) now
#else
#define TIMER_CLOCK(n) UNPAUSED(n)
#endif
/* `Lessor::expiry_lag` */
#if defined(IGNORES_OUTAGES) || defined(LOG_TIME_COUNTS_OUTAGES) || defined(HAS_NO_GRACE_PERIOD)
#define LAG(n) 0
#else
#define LAG(n) (UNPAUSED(n) - nodes[n].expiry_time)
#endif

/* `LogClock::next_log_time_ms`. LOG_TIME has the result. */
#define LOG_TIME(n) (nodes[n].reference_log_time + LOG_CLOCK(n) - nodes[n].reference_at)
inline read_log_clock(me) {
    if
    :: IS_LOGGED && (!ME.has_reference || LOG_TIME(me) < ME.log_time) ->
        ME.has_reference = true; ME.reference_at = LOG_CLOCK(me); ME.reference_log_time = ME.log_time
    :: else
    fi
}

/* `append_as_leader` */
inline append(me, what) {
    read_log_clock(me);
    log[length].kind = what;
    log[length].time = (IS_LOGGED -> LOG_TIME(me) : 0);
    length++
}

/* `Lessor::record_quorum_contact` */
inline record_contact(me) {
    if
    :: OPEN_PAUSE(me) > 0 -> ME.expiry_time = ME.last_contact - ME.paused_time; ME.grace_end = UNPAUSED(me) + MAX_GAP
    :: OPEN_PAUSE(me) == 0 && UNPAUSED(me) >= ME.grace_end -> ME.expiry_time = UNPAUSED(me); ME.grace_end = 0
    :: else
    fi;
    ME.paused_time = ME.paused_time + OPEN_PAUSE(me); ME.last_contact = now
}

#ifdef IS_KEY
inline restart_timer(me) { skip }
inline prepare_lessor(me) { read_log_clock(me) }
#define IS_UNEXPIRED(n) (nodes[n].has_lease && LOG_TIME(n) < nodes[n].renewed_at_log_time + TTL + LAG(n))
#else
inline restart_timer(me) { ME.deadline = TIMER_CLOCK(me) + TTL }

/* `Lessor::handle_became_leader` */
inline prepare_lessor(me) {
    if
    :: ME.prepared_term < ME.leads_in && IS_LOGGED ->
        ME.deadline = MIN(ME.deadline, TIMER_CLOCK(me) + TTL - MIN(TTL, ME.log_time - ME.renewed_at_log_time))
#ifndef KEEPS_SHORT_DEADLINES
    :: ME.prepared_term < ME.leads_in && !IS_LOGGED -> restart_timer(me)
#endif
    :: else
    fi;
    ME.prepared_term = ME.leads_in
}
#define IS_UNEXPIRED(n) (nodes[n].has_lease && TIMER_CLOCK(n) < nodes[n].deadline + LAG(n))
#endif

/* Whether an entry from `start` on may end the lease: `LeaseEnds::last_index` */
#define ENDS(at, start) (at >= start && at < length && (log[at].kind == revoke || log[at].kind == expire))
inline find_end(start) { found = false; for (i : 0 .. ENTRIES - 1) { found = found || ENDS(i, start) } }

/* `last_applied_as_leader` */
#define HAS_APPLIED_OWN_ENTRY(n) (nodes[n].leads_in > 0 && nodes[n].applied >= nodes[n].own_first_index)

proctype world() {
end: do
    :: d_step { ticks < TICKS; ticks++; pass_time(1, 1); printf("time passes\n") }
    /* All nodes are frozen, or no quorum responds. */
    :: d_step {
        !had_outage; had_outage = true; printf("an outage\n");
        found = promised > 0 && RESTARTS == 0;
        pass_time(OUTAGE, MAX_GAP);
        promised = (found -> MAX(promised, MAX_GAP) : promised)
    }
    od
}

proctype node(byte me) {
end: do
    /* An election. */
    :: d_step {
        term <= ELECTIONS;
        term++; leader = me; printf("n%d wins term %d\n", me, term);
        log[length].kind = blank; length++;
        ME.leads_in = term; ME.own_first_index = length;
        ME.has_reference = false; ME.reference_at = 0; ME.reference_log_time = 0
    }
    /* `Applier::apply_entry` */
    :: d_step {
        ME.applied < length;
        i = ME.applied;
        ME.applied++;
        ME.log_time = MAX(ME.log_time, log[i].time);
        if
        :: log[i].kind == renew && ME.has_lease -> restart_timer(me); ME.renewed_at_log_time = ME.log_time
        :: log[i].kind == revoke || log[i].kind == expire && !log[i].is_void -> ME.has_lease = false
        :: else
        fi;
        /* A deposed leader has learned of its successor by now. */
        if
        :: log[i].kind == blank && ME.applied > ME.own_first_index -> ME.leads_in = 0
        :: else
        fi
    }
    /* `Leases::run` */
    :: d_step { leader != NOBODY && ME.last_contact < now; record_contact(me) }
    /* `expire_due_leases` or `expire_due_keys` decides. Its leader may have been deposed since it was confirmed. */
    :: d_step {
        HAS_APPLIED_OWN_ENTRY(me) && expiry_term == 0;
        record_contact(me); prepare_lessor(me);
        if
        :: ME.has_lease && !IS_UNEXPIRED(me) -> expiry_term = ME.leads_in; expiry_node = me; expiry_seen = ME.applied
        :: else
        fi
    }
    /* It proposes the expiry, and `expire_leases` applies it. */
    :: d_step {
        expiry_term > 0 && expiry_node == me && leader == me && !has_proposed_expiry;
        printf("n%d proposes the expiry that it has decided in term %d\n", me, expiry_term);
        has_proposed_expiry = true;
        found = has_ended;
#ifndef IGNORES_LATER_RENEWALS
        for (i : 0 .. ENTRIES - 1) { found = found || i >= expiry_seen && i < length && log[i].kind == renew }
#endif
#ifndef IGNORES_TERM_OF_EXPIRY
        found = found || expiry_term != term;
#endif
        log[length].is_void = found;
        append(me, expire);
        if
        :: !found -> assert(promised == 0); has_ended = true; has_expired = true
        :: else
        fi
    }
    :: d_step { leader == me && writes < WRITES; writes++; append(me, write) }
    :: d_step { leader == me && !IS_LOGGED && !has_revoked; has_revoked = true; has_ended = true; append(me, revoke) }
    /* `load_lessor` after a restart */
    :: d_step {
        restarts < RESTARTS; restarts++; printf("n%d restarts\n", me);
        leader = (leader == me -> NOBODY : leader);
        ME.leads_in = 0; ME.prepared_term = 0; ME.last_contact = now; ME.paused_time = 0;
        ME.expiry_time = now; ME.grace_end = 0; restart_timer(me)
    }
    od
}

/* `Lessor::renew` */
#ifdef IS_INHERITED
#define IS_RENEWABLE(n) false
#define MAY_SUCCEED false
#else
#define IS_RENEWABLE(n) IS_UNEXPIRED(n)
#define MAY_SUCCEED true
#endif
#ifdef OVERTAKES_INHERITANCE
#define MAY_OVERTAKE(n) IS_UNEXPIRED(n)
#else
#define MAY_OVERTAKE(n) IS_RENEWABLE(n)
#endif

inline succeed() {
    printf("the renewal succeeds on n%d\n", me);
    assert(MAY_SUCCEED && !was_too_late && !(has_expired && pending > 0));
    promised = MAX(promised, pending)
}

/* `handle_lease_call`. A call that waits forever has failed. */
proctype renewal() {
    byte me, read_index;
    bool was_too_late, must_propose;
end: do
    :: d_step {
        renewals < RENEWALS && leader != NOBODY;
        renewals++; pending = TTL; was_too_late = has_ended;
        me = leader; read_index = length
       };
end_confirmed:
       if
       /* `try_renew_before_applied` */
       :: d_step {
            !IS_LOGGED && HAS_APPLIED_OWN_ENTRY(me) && ME.applied < read_index;
            find_end(ME.applied);
#ifdef OVERTAKES_THE_END
            found = false;
#endif
            if
            :: !found -> prepare_lessor(me); if :: MAY_OVERTAKE(me) -> restart_timer(me); succeed() :: else fi
            :: else
            fi
          }
       :: d_step {
            HAS_APPLIED_OWN_ENTRY(me) && ME.applied >= read_index;
            record_contact(me); prepare_lessor(me);
            if
            :: IS_RENEWABLE(me) && IS_LOGGED -> restart_timer(me); must_propose = true
            :: IS_RENEWABLE(me) && !IS_LOGGED -> restart_timer(me); succeed()
            :: else
            fi
          }
       fi;
       if
       :: !must_propose
       :: else ->
end_proposing:
            d_step { leader == me; log[length].is_void = has_ended; append(me, renew); read_index = length };
end_proposed:
            d_step {
                ME.applied >= read_index;
                if :: !log[read_index - 1].is_void -> succeed() :: else fi
            }
       fi;
       d_step { me = 0; read_index = 0; must_propose = false; was_too_late = false; pending = 0 }
    od
}

init {
    atomic {
        for (i : 0 .. 1) { nodes[i].has_lease = true; nodes[i].deadline = TTL }
        nodes[0].leads_in = 1; nodes[0].prepared_term = 1; nodes[0].has_reference = IS_LOGGED;
        run world(); run node(0); run node(1); run renewal()
    }
}
