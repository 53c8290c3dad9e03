//! Decides when this node campaigns, using the bully election of the cluster library. Only the Raft vote decides which
//! node becomes the leader.
//!
//! This driver feeds the election state machine ([`Election`]) with what the node observes: entries and heartbeats,
//! gossip about the leader, broken connections, and which voters are reachable. The state machine decides when to
//! campaign. openraft then runs the campaign, starting with a pre-vote, so that a node that cannot win does not disturb
//! the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_cluster::election::{Activity, Config, Election, Input, LastLogPosition, Message, Output};
use muster_cluster::swim::MemberState;
use muster_cluster::time::Mono;
use muster_common::tasks;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use super::tally::{RefusalTally, VoteRefusal};
use super::{dead_leader, leader_lease};
use crate::peers::Peers;
use crate::peers::rpc::RpcError;
use crate::raft::health::Fitness;
use crate::raft::view::ClusterView;
use crate::raft::view::leadership::Leadership;
use crate::raft::wire::{Call, ControlCall, RaftRpcClient};

/// The capacity of the queue of election messages from peers. When it is full, new messages are dropped.
pub(in crate::raft) const MESSAGE_QUEUE_CAPACITY: usize = 256;
/// How often the driver checks for a new leader while no leader is known.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often peers are pinged while there is a leader.
const STABLE_PING_INTERVAL: Duration = Duration::from_secs(1);

/// The dependencies of the election driver.
pub(in crate::raft) struct Context {
    pub(in crate::raft) view: Arc<ClusterView>,
    pub(in crate::raft) peers: Peers,
    pub(in crate::raft) calls: RaftRpcClient,
    pub(in crate::raft) fitness: watch::Receiver<Fitness>,
    pub(in crate::raft) priority: i32,
    pub(in crate::raft) config: Config,
    /// Set during shutdown, when the node no longer campaigns.
    pub(in crate::raft) stopping: Arc<AtomicBool>,
    pub(in crate::raft) messages: mpsc::Receiver<(Uuid, Vec<u8>)>,
    /// Receives a message for each voter that did not grant this node's vote request.
    pub(in crate::raft) refusals: mpsc::Receiver<VoteRefusal>,
    pub(in crate::raft) activity: watch::Sender<Activity>,
}

/// The result of a background probe.
enum ProbeResult {
    /// Whether a peer is reachable.
    Reachability(Uuid, bool),
    /// A connection from the leader broke. `dead` is true if its process is known to be gone.
    LeaderStreamBroke { leader: Uuid, dead: bool },
}

/// Drives the election state machine until the node stops.
pub(in crate::raft) async fn run_election_driver(mut election: Election, mut context: Context) {
    let view = context.view.clone();
    let mut leadership = view.subscribe_leadership();
    let mut member_list = view.member_list.clone();
    let mut membership = view.server.clone();
    if view.eligibility.clone().wait_for(|now| now.may_campaign).await.is_err() {
        return;
    }
    let started = Instant::now();
    let clock = move || Mono::new(started.elapsed());
    let (results, mut probe_results) = mpsc::channel(MESSAGE_QUEUE_CAPACITY);
    let mut tally = RefusalTally::default();
    // The leaders for which a check whether their process is dead is running. Several connections from one leader may
    // break at once, but one check is enough.
    let mut probed_leaders = BTreeSet::new();
    let mut observed = ElectionInputs::default();
    let mut campaign = None;
    observed.send_observations_to_election(&context, &mut election, clock());
    election.handle(clock(), Input::Start);
    loop {
        // Pass the latest observations to the election state machine, and execute its decisions.
        observed.send_observations_to_election(&context, &mut election, clock());
        while let Some(output) = election.poll() {
            if output == Output::Campaign {
                tally.start_campaign(Instant::now(), &observed.unreachable);
            }
            handle_election_output(&context, output, &results, &mut campaign);
        }

        // Publish the state of the election, which error messages and `/readyz` report.
        context.activity.send_if_modified(|activity| {
            let now = election.activity();
            if *activity != now {
                log::debug!(term = context.view.term(); "election state: {now:?}");
            }
            std::mem::replace(activity, now) != now
        });

        // Wait for the next event, and pass it to the election state machine.
        let next_poll = observed.ping_voters_if_due(&context, election.activity(), &results);
        let due = election.next_deadline().map(|at| started + at.since_origin());
        tokio::select! {
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                // This tick may start an election, so bring the election state machine up to date first.
                observed.send_observations_to_election(&context, &mut election, clock());
                election.handle(clock(), Input::Tick);
            }
            mail = context.messages.recv() => {
                let Some((from, bytes)) = mail else { return };
                if let Ok(message) = Message::decode(&bytes) {
                    observed.send_observations_to_election(&context, &mut election, clock());
                    election.handle(clock(), Input::Message { from, message });
                }
            }
            result = probe_results.recv() => match result {
                Some(ProbeResult::Reachability(peer, reachable)) => {
                    observed.pings_in_flight.remove(&peer);
                    if reachable {
                        observed.unreachable.remove(&peer);
                    } else {
                        observed.unreachable.insert(peer);
                    }
                    election.handle(clock(), Input::Reachable { peer, reachable });
                }
                Some(ProbeResult::LeaderStreamBroke { leader, dead }) => {
                    probed_leaders.remove(&leader);
                    if dead {
                        observed.send_observations_to_election(&context, &mut election, clock());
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
                    let timeout = context.config.leader_silence_timeout();
                    tasks::spawn(check_if_leader_dead(context.peers.clone(), peer, timeout, results.clone()));
                }
            }
            refused = context.refusals.recv() => {
                let Some(refused) = refused else { return };
                log::debug!(
                    peer_id:% = refused.voter;
                    "{} did not grant its vote ({:?})", refused.voter, refused.round
                );
                if tally.record_refusal(refused, &observed.electorate, observed.majority) {
                    observed.send_observations_to_election(&context, &mut election, clock());
                    election.handle(clock(), Input::CampaignFailed);
                }
            }
            () = sleep_until(next_poll) => {}
        }
    }
}

/// The inputs that were last passed to the election state machine, so that only changes are passed on.
#[derive(Default)]
struct ElectionInputs {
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

impl ElectionInputs {
    /// Passes the current voters, log position, timings and leader to the election state machine.
    fn send_observations_to_election(&mut self, context: &Context, election: &mut Election, now: Mono) {
        let view = &context.view;
        self.send_voter_changes_to_election(context, election, now);
        let last = view.data.borrow_watched().last_log;
        let freshness = last.map(|last| LastLogPosition { term: last.committed_leader_id().term, index: last.index });
        election.handle(now, Input::Rank { last_log: freshness.unwrap_or_default(), priority: context.priority });
        election.handle(now, Input::FsyncLatency(view.fsync_latency()));
        election.handle(now, Input::RoundTrip(view.round_trips.longest()));
        self.send_leader_changes_to_election(view, election, now);
        // Tell the election state machine when gossip suspects the leader, but only once per incarnation of the leader.
        if let Some(leader) = self.leadership.0
            && leader != view.me()
            && let Some(entry) = view.member_list().members.get(&leader)
            && entry.state != MemberState::Alive
            && self.suspected.insert(leader, entry.incarnation) != Some(entry.incarnation)
        {
            election.handle(now, Input::LeaderSuspected { leader });
        }
    }

    fn send_voter_changes_to_election(&mut self, context: &Context, election: &mut Election, now: Mono) {
        let view = &context.view;
        let abstains = context.fitness.borrow().abstains;
        let metrics = view.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<Uuid> = membership.voter_ids().map(Uuid::from).collect();
        // During a joint configuration, an election needs a majority of both the old and the new voters. The larger of
        // the two majorities is a lower bound for the number of votes needed.
        let majority = membership.get_joint_config().iter().map(|voters| voters.len() / 2 + 1).max().unwrap_or(1);
        // A node that is cut off acts as if no quorum were in reach. It then neither campaigns, nor makes the others wait
        // for it because of its longer log.
        let majority = if abstains { voters.len() + 1 } else { majority };
        if (&voters, majority) != (&self.electorate, self.majority) {
            self.electorate.clone_from(&voters);
            self.majority = majority;
            self.unreachable.retain(|peer| voters.contains(peer));
            view.round_trips.retain_voters(&voters);
            // Ping immediately, because a new voter counts as unreachable until it has responded.
            self.pinged = None;
            election.handle(now, Input::Electorate(voters));
            election.handle(now, Input::Majority(majority));
        }
    }

    /// Tells the election state machine about heartbeats and changes of leader.
    fn send_leader_changes_to_election(&mut self, view: &ClusterView, election: &mut Election, now: Mono) {
        let Leadership { leader, term, .. } = *view.leadership.borrow();
        let (old_leader, old_term) = std::mem::replace(&mut self.leadership, (leader, term));
        // Heartbeats don't wake this driver, so report the last heartbeat with the time at which it actually arrived.
        let heard = view.contact.last_contact_at().filter(|heard| Some(*heard) > self.heard);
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
        // The time of the last heartbeat is recorded without its sender. The code above attributed that heartbeat to
        // the old leader, but it may have come from the new leader, so report it for the new leader too.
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
        // Without a leader, the election state machine waits until it can reach a quorum, so ping more often.
        let settled = matches!(activity, Activity::Following | Activity::Leading | Activity::Idle);
        let view = &context.view;
        let has_leader = view.leadership.borrow().leader.is_some();
        let heard = activity == Activity::Leading
            || view.contact.time_since_last_contact().is_some_and(|age| age < STABLE_PING_INTERVAL);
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
        let limit = context.view.round_trips.extend_timeout_to_cover_round_trips(context.config.lease);
        for peer in self.electorate.iter().copied().filter(|peer| *peer != view.me()) {
            if !self.pings_in_flight.insert(peer) {
                continue;
            }
            let calls = context.calls.clone();
            let results = results.clone();
            let round_trips = view.round_trips.clone();
            // A late response still measures the round-trip time, so the ping keeps running after the timeout.
            let ping = tasks::spawn(async move {
                let response = calls.call(peer, Call::Ping, limit.max(STABLE_PING_INTERVAL)).await;
                if response.is_ok() {
                    round_trips.record_sample(peer, now.elapsed());
                }
                response.is_ok()
            });
            tasks::spawn(async move {
                let reached = matches!(timeout(limit, ping).await, Ok(Ok(true)));
                let _: Result<_, _> = results.send(ProbeResult::Reachability(peer, reached)).await;
            });
        }
        if is_stable { now + STABLE_PING_INTERVAL } else { now + POLL_INTERVAL }
    }
}

/// Checks whether the leader's process is gone, and reports the result to the driver.
async fn check_if_leader_dead(peers: Peers, leader: Uuid, limit: Duration, results: mpsc::Sender<ProbeResult>) {
    let dead = dead_leader::confirm_leader_dead(&peers, leader, limit).await;
    let _: Result<_, _> = results.send(ProbeResult::LeaderStreamBroke { leader, dead }).await;
}

/// Executes one decision of the election state machine. `campaign` holds the task of the most recent campaign.
fn handle_election_output(
    context: &Context,
    output: Output,
    results: &mpsc::Sender<ProbeResult>,
    campaign: &mut Option<JoinHandle<()>>,
) {
    match output {
        Output::Send { to, message } => {
            let calls = context.calls.clone();
            let results = results.clone();
            let limit = context.view.round_trips.extend_timeout_to_cover_round_trips(context.config.lease);
            tasks::spawn(async move {
                let call = ControlCall::Election { message: message.encode().into() };
                if let Err(RpcError::Unsent(_)) = calls.control(to, call, limit).await {
                    let _: Result<_, _> = results.send(ProbeResult::Reachability(to, false)).await;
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
            let disk = *view.disk.borrow();
            let is_unfit = (disk.stall_duration().is_some() || disk.has_deleted_kv_files) && view.voters().len() > 1;
            if is_unfit || context.stopping.load(Ordering::Relaxed) || !view.eligibility.borrow().may_campaign {
                return;
            }
            // Don't start a campaign while the previous campaign is still running. openraft first fsyncs its own vote,
            // and a new request would restart the campaign, which would then never finish on a slow disk.
            if campaign.as_ref().is_some_and(|campaign| !campaign.is_finished()) {
                return;
            }
            log::info!(
                event = "campaign", term = view.term();
                "no leader in term {}; campaigning for the leadership",
                view.term()
            );
            let view = view.clone();
            *campaign = Some(tasks::spawn(async move {
                let stopped = match leader_lease::campaign_if_lease_expired(&view).await {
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
