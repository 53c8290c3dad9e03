//! Decides when this node campaigns, using the bully election of the cluster library. Only the Raft vote decides which
//! node becomes the leader.
//!
//! This driver feeds the election core with what the node observes: entries and heartbeats, gossip about the leader,
//! broken connections, and which voters are reachable. The core decides when to campaign. openraft then runs the
//! campaign, starting with a pre-vote, so that a node that cannot win does not disturb the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_cluster::election::{Activity, Config, Election, Freshness, Input, Message, Output};
use muster_cluster::swim::MemberState;
use muster_cluster::time::Mono;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use super::tally::{Tally, VoteRefusal};
use super::{dead_leader, leader_lease};
use crate::peers::Peers;
use crate::peers::rpc::RpcError;
use crate::raft::view::ClusterView;
use crate::raft::view::leadership::Leadership;
use crate::raft::wire::{Call, Calls};

/// The capacity of the queue of election messages from peers. When it is full, new messages are dropped.
pub(in crate::raft) const MAILBOX: usize = 256;
/// How often the driver checks for a new leader while there is none.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often peers are pinged while there is a leader.
const STABLE_PING_INTERVAL: Duration = Duration::from_secs(1);

/// The dependencies of the driver.
pub(in crate::raft) struct Context {
    pub(in crate::raft) view: Arc<ClusterView>,
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) calls: Calls,
    pub(in crate::raft) priority: i32,
    pub(in crate::raft) config: Config,
    /// Set during shutdown, when the node no longer campaigns.
    pub(in crate::raft) stopping: Arc<AtomicBool>,
    pub(in crate::raft) mail: mpsc::Receiver<(Uuid, Vec<u8>)>,
    /// The votes that other nodes refused to this node.
    pub(in crate::raft) refusals: mpsc::Receiver<VoteRefusal>,
    pub(in crate::raft) activity: watch::Sender<Activity>,
}

/// The result of a background probe.
enum ProbeResult {
    /// Whether a peer is reachable.
    Reach(Uuid, bool),
    /// A connection from the leader broke. `dead` is true if its process is known to be gone.
    Broken { leader: Uuid, dead: bool },
}

/// Drives the election core until the node stops.
pub(in crate::raft) async fn run(mut election: Election, mut context: Context) {
    let view = context.view.clone();
    let mut leadership = view.leadership();
    let mut member_list = view.member_list.clone();
    let mut membership = view.raft.server_metrics();
    if view.eligibility.clone().wait_for(|now| now.may_campaign).await.is_err() {
        return;
    }
    let started = Instant::now();
    let clock = move || Mono::new(started.elapsed());
    let (results, mut probe_results) = mpsc::channel(MAILBOX);
    let mut tally = Tally::default();
    // The leaders that are being probed. A leader has several connections, but one probe is enough.
    let mut probed_leaders = BTreeSet::new();
    let mut observed = Observed::default();
    let mut campaign = None;
    observed.update_core(&context, &mut election, clock());
    election.handle(clock(), Input::Start);
    loop {
        // Update the core, and execute its decisions.
        observed.update_core(&context, &mut election, clock());
        while let Some(output) = election.poll() {
            if output == Output::Campaign {
                tally.begin(Instant::now(), &observed.unreachable);
            }
            handle_output(&context, output, &results, &mut campaign);
        }

        // Publish the state of the election, which error messages and `/readyz` report.
        context.activity.send_if_modified(|activity| {
            let now = election.activity();
            if *activity != now {
                log::debug!(term = context.view.term(); "election state: {now:?}");
            }
            std::mem::replace(activity, now) != now
        });

        // Wait for the next event, and pass it to the core.
        let next_poll = observed.ping_voters_if_due(&context, election.activity(), &results);
        let due = election.next_deadline().map(|at| started + at.since_origin());
        tokio::select! {
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                // This tick may start an election, so bring the core up to date first.
                observed.update_core(&context, &mut election, clock());
                election.handle(clock(), Input::Tick);
            }
            mail = context.mail.recv() => {
                let Some((from, bytes)) = mail else { return };
                if let Ok(message) = Message::decode(&bytes) {
                    observed.update_core(&context, &mut election, clock());
                    election.handle(clock(), Input::Message { from, message });
                }
            }
            result = probe_results.recv() => match result {
                Some(ProbeResult::Reach(peer, reachable)) => {
                    observed.pings_in_flight.remove(&peer);
                    if reachable {
                        observed.unreachable.remove(&peer);
                    } else {
                        observed.unreachable.insert(peer);
                    }
                    election.handle(clock(), Input::Reachable { peer, reachable });
                }
                Some(ProbeResult::Broken { leader, dead }) => {
                    probed_leaders.remove(&leader);
                    if dead {
                        observed.update_core(&context, &mut election, clock());
                        election.handle(clock(), Input::LeaderDead { leader });
                    }
                }
                None => return,
            },
            changed = leadership.changed() => if changed.is_err() { return },
            changed = membership.changed() => if changed.is_err() { return },
            changed = member_list.changed() => if changed.is_err() { return },
            peer = view.contact.wait_for_broken_stream() => {
                log::debug!(peer_id:% = peer; "a stream from {peer} broke");
                if view.leadership.borrow().leader == Some(peer) && probed_leaders.insert(peer) {
                    tokio::spawn(probe_leader(context.peers.clone(), peer, context.config.window(), results.clone()));
                }
            }
            refused = context.refusals.recv() => {
                let Some(refused) = refused else { return };
                log::debug!(peer_id:% = refused.by; "{} did not grant its vote ({:?})", refused.by, refused.round);
                if tally.record_refusal(refused, &observed.electorate, observed.majority) {
                    observed.update_core(&context, &mut election, clock());
                    election.handle(clock(), Input::CampaignFailed);
                }
            }
            () = sleep_until(next_poll) => {}
        }
    }
}

/// The inputs that were last passed to the election core, so that only changes are passed on.
#[derive(Default)]
struct Observed {
    electorate: BTreeSet<Uuid>,
    /// The number of votes that wins an election.
    majority: usize,
    /// The leader and the term.
    leadership: (Option<Uuid>, u64),
    suspected: BTreeMap<Uuid, u64>,
    heard: Option<Instant>,
    pinged: Option<Instant>,
    /// The peers whose last ping is still in flight.
    pings_in_flight: BTreeSet<Uuid>,
    /// The peers whose last ping failed or timed out.
    unreachable: BTreeSet<Uuid>,
}

impl Observed {
    /// Passes the current voters, log position, timings and leader to the election core.
    fn update_core(&mut self, context: &Context, election: &mut Election, now: Mono) {
        let view = &context.view;
        self.refresh_voters(view, election, now);
        let last = view.raft.data_metrics().borrow_watched().last_log;
        let freshness = last.map(|last| Freshness { term: last.committed_leader_id().term, index: last.index });
        election.handle(now, Input::Rank { freshness: freshness.unwrap_or_default(), priority: context.priority });
        election.handle(now, Input::SyncTime(view.sync_time()));
        election.handle(now, Input::RoundTrip(view.round_trips.longest()));
        self.refresh_leader(view, election, now);
        // Tell the core when gossip suspects the leader, but only once per incarnation of the leader.
        if let Some(leader) = self.leadership.0
            && leader != view.me()
            && let Some(entry) = view.member_list().members.get(&leader)
            && entry.state != MemberState::Alive
            && self.suspected.insert(leader, entry.incarnation) != Some(entry.incarnation)
        {
            election.handle(now, Input::LeaderSuspected { leader });
        }
    }

    fn refresh_voters(&mut self, view: &ClusterView, election: &mut Election, now: Mono) {
        let metrics = view.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<Uuid> = membership.voter_ids().map(Uuid::from).collect();
        // During a joint configuration, an election needs a majority of both the old and the new voters. The larger of
        // the two majorities is a lower bound for that.
        let majority = membership.get_joint_config().iter().map(|voters| voters.len() / 2 + 1).max().unwrap_or(1);
        if (&voters, majority) != (&self.electorate, self.majority) {
            self.electorate.clone_from(&voters);
            self.majority = majority;
            self.unreachable.retain(|peer| voters.contains(peer));
            view.round_trips.retain(&voters);
            // Ping immediately, because a new voter counts as unreachable until it has responded.
            self.pinged = None;
            election.handle(now, Input::Electorate(voters));
            election.handle(now, Input::Majority(majority));
        }
    }

    /// Tells the core about heartbeats and changes of leader.
    fn refresh_leader(&mut self, view: &ClusterView, election: &mut Election, now: Mono) {
        let Leadership { leader, term, .. } = *view.leadership.borrow();
        let (old_leader, old_term) = std::mem::replace(&mut self.leadership, (leader, term));
        // Heartbeats don't wake this driver, so report the last one with the time at which it actually arrived.
        let heard = view.contact.heard_at().filter(|heard| Some(*heard) > self.heard);
        if let Some(at) = heard
            && let Some(leader) = old_leader
        {
            self.heard = heard;
            let at = Mono::new(now.since_origin().saturating_sub(at.elapsed()));
            election.handle(at, Input::LeaderHeard { leader, term: old_term });
        }
        if (old_leader, old_term) == self.leadership {
            return;
        }
        self.suspected.clear();
        if leader == Some(view.me()) {
            return election.handle(now, Input::Won { term });
        }
        if old_leader == Some(view.me()) {
            election.handle(now, Input::SteppedDown);
        }
        // The heartbeat that was reported for the old leader above may have come from the new leader, so report it for
        // the new leader too.
        if heard.is_some()
            && let Some(leader) = leader
        {
            self.heard = heard;
            election.handle(now, Input::LeaderHeard { leader, term });
        }
    }

    /// Pings the other voters if a round of pings is due. Returns when to call this again.
    fn ping_voters_if_due(
        &mut self,
        context: &Context,
        activity: Activity,
        results: &mpsc::Sender<ProbeResult>,
    ) -> Instant {
        // Without a leader, the core waits until it can reach a quorum, so ping more often.
        let settled = matches!(activity, Activity::Following | Activity::Leading | Activity::Idle);
        let view = &context.view;
        let has_leader = view.leadership.borrow().leader.is_some();
        let heard = activity == Activity::Leading
            || view.contact.time_since_heard().is_some_and(|age| age < STABLE_PING_INTERVAL);
        let is_stable = settled && has_leader && heard;
        let every = if is_stable { STABLE_PING_INTERVAL } else { context.config.heartbeat * 3 / 2 };
        let now = Instant::now();
        if let Some(pinged) = self.pinged
            && now - pinged < every
        {
            return if is_stable { pinged + STABLE_PING_INTERVAL } else { now + POLL_INTERVAL };
        }
        self.pinged = Some(now);
        // Count a peer as unreachable if its response takes longer than `limit`, because its vote would come too late
        // as well.
        let limit = context.view.round_trips.timeout(context.config.lease);
        for peer in self.electorate.iter().copied().filter(|peer| *peer != view.me()) {
            if !self.pings_in_flight.insert(peer) {
                continue;
            }
            let calls = context.calls.clone();
            let results = results.clone();
            let round_trips = view.round_trips.clone();
            // A late response still measures the round-trip time, so the ping keeps running after the timeout.
            let ping = tokio::spawn(async move {
                let response = calls.call(peer, Call::Ping, limit.max(STABLE_PING_INTERVAL)).await;
                if response.is_ok() {
                    round_trips.note(peer, now.elapsed());
                }
                response.is_ok()
            });
            tokio::spawn(async move {
                let reached = matches!(timeout(limit, ping).await, Ok(Ok(true)));
                let _: Result<_, _> = results.send(ProbeResult::Reach(peer, reached)).await;
            });
        }
        if is_stable { now + STABLE_PING_INTERVAL } else { now + POLL_INTERVAL }
    }
}

/// Checks whether the leader's process is gone, and reports the result to the driver.
async fn probe_leader(peers: Peers, leader: Uuid, limit: Duration, results: mpsc::Sender<ProbeResult>) {
    let dead = dead_leader::confirm_dead(&peers, leader, limit).await;
    let _: Result<_, _> = results.send(ProbeResult::Broken { leader, dead }).await;
}

/// Executes one decision of the core. `campaign` is the task of the last campaign.
fn handle_output(
    context: &Context,
    output: Output,
    results: &mpsc::Sender<ProbeResult>,
    campaign: &mut Option<JoinHandle<()>>,
) {
    match output {
        Output::Send { to, message } => {
            let calls = context.calls.clone();
            let results = results.clone();
            let limit = context.view.round_trips.timeout(context.config.lease);
            tokio::spawn(async move {
                if let Err(RpcError::Unsent(_)) = calls.call(to, Call::Election(message.encode()), limit).await {
                    let _: Result<_, _> = results.send(ProbeResult::Reach(to, false)).await;
                }
            });
        }
        Output::DropLease { dead } => {
            let Leadership { leader, term, .. } = *context.view.leadership.borrow();
            // This node may already follow a different leader.
            if leader == Some(dead) {
                context.view.contact.end_leader_lease(term);
            }
        }
        Output::Campaign => {
            let view = &context.view;
            // A voter with a stalled disk leaves the leadership to the others, unless it is the only voter.
            let is_unfit = view.disk.borrow().stalled().is_some() && view.voters().len() > 1;
            if is_unfit
                || view.has_dropped_state()
                || context.stopping.load(Ordering::Relaxed)
                || !view.eligibility.borrow().may_campaign
            {
                return;
            }
            // Don't start a campaign while the previous one is still running. openraft first fsyncs its own vote, and a
            // new request would restart the campaign, which would then never finish on a slow disk.
            if campaign.as_ref().is_some_and(|campaign| !campaign.is_finished()) {
                return;
            }
            log::info!(
                event = "campaign", term = view.term();
                "no leader in term {}; campaigning for the leadership",
                view.term()
            );
            let view = view.clone();
            *campaign = Some(tokio::spawn(async move {
                let stopped = match leader_lease::campaign(&view).await {
                    Ok(()) => view.raft.is_initialized().await.err(),
                    Err(stopped) => Some(stopped),
                };
                if let Some(error) = stopped {
                    log::error!(error:%; "Raft has stopped: {error}");
                }
            }));
        }
    }
}
