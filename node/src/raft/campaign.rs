//! Decides when this node campaigns, by the bully election of the cluster library. openraft's vote alone decides which
//! node leads.
//!
//! This driver tells the election core what the node sees: entries and heartbeats, what gossip says of the leader,
//! broken connections, and which voters it can reach. The core says when to campaign. openraft runs the campaign, and
//! begins with a pre-vote, so a node that cannot win changes nothing.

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

use super::leadership::Leadership;
use super::tally::{Tally, VoteRefusal};
use super::view::ClusterView;
use super::wire::{Call, Calls};
use super::{death, leader_lease};
use crate::peers::Peers;
use crate::peers::rpc::RpcError;

/// Messages of peers that wait for the core. Further ones are dropped, as the network might do.
pub(super) const MAILBOX: usize = 256;
/// While there is no leader, how often the driver checks whether a new one was heard.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often peers are pinged while there is a leader.
const PING_CALM: Duration = Duration::from_secs(1);

/// The dependencies of the driver.
pub(super) struct Context {
    pub(super) view: Arc<ClusterView>,
    pub(super) peers: Peers,
    pub(super) calls: Calls,
    pub(super) priority: i32,
    pub(super) config: Config,
    /// A stopping node does not campaign.
    pub(super) stopping: Arc<AtomicBool>,
    pub(super) mail: mpsc::Receiver<(Uuid, Vec<u8>)>,
    /// Votes that were refused to this node's campaigns.
    pub(super) refusals: mpsc::Receiver<VoteRefusal>,
    pub(super) activity: watch::Sender<Activity>,
}

/// The results of background checks.
enum Finding {
    Reach(Uuid, bool),
    /// A connection from the leader broke. `dead`: it is dead for certain.
    Broken {
        leader: Uuid,
        dead: bool,
    },
}

/// Runs until the node stops.
pub(super) async fn run(mut election: Election, mut context: Context) {
    let view = context.view.clone();
    let mut leadership = view.leadership();
    let mut member_list = view.member_list.clone();
    let mut membership = view.raft.server_metrics();
    if view.eligibility.clone().wait_for(|now| now.may_campaign).await.is_err() {
        return;
    }
    let started = Instant::now();
    let clock = move || Mono::new(started.elapsed());
    let (findings, mut found) = mpsc::channel(MAILBOX);
    let mut tally = Tally::default();
    // Leaders that are being examined, so that their second connection does not start a second examination.
    let mut examined = BTreeSet::new();
    let mut known = Known::default();
    let mut campaign = None;
    known.refresh(&context, &mut election, clock());
    election.handle(clock(), Input::Start);
    loop {
        known.refresh(&context, &mut election, clock());
        while let Some(output) = election.poll() {
            if output == Output::Campaign {
                tally.begin(Instant::now(), &known.out_of_reach);
            }
            perform(&context, output, &findings, &mut campaign);
        }
        context.activity.send_if_modified(|activity| {
            let now = election.activity();
            if *activity != now {
                log::debug!("election: {now:?}");
            }
            std::mem::replace(activity, now) != now
        });
        let next_poll = known.ping(&context, election.activity(), &findings);
        let due = election.next_deadline().map(|at| started + at.since_origin());
        tokio::select! {
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                // This tick may start an election, so the core first hears the latest facts.
                known.refresh(&context, &mut election, clock());
                election.handle(clock(), Input::Tick);
            }
            mail = context.mail.recv() => {
                let Some((from, bytes)) = mail else { return };
                if let Ok(message) = Message::decode(&bytes) {
                    known.refresh(&context, &mut election, clock());
                    election.handle(clock(), Input::Message { from, message });
                }
            }
            finding = found.recv() => match finding {
                Some(Finding::Reach(peer, reachable)) => {
                    known.asked.remove(&peer);
                    if reachable {
                        known.out_of_reach.remove(&peer);
                    } else {
                        known.out_of_reach.insert(peer);
                    }
                    election.handle(clock(), Input::Reachable { peer, reachable });
                }
                Some(Finding::Broken { leader, dead }) => {
                    examined.remove(&leader);
                    if dead {
                        known.refresh(&context, &mut election, clock());
                        election.handle(clock(), Input::LeaderDead { leader });
                    }
                }
                None => return,
            },
            changed = leadership.changed() => if changed.is_err() { return },
            changed = membership.changed() => if changed.is_err() { return },
            changed = member_list.changed() => if changed.is_err() { return },
            peer = view.contact.broken() => {
                log::debug!("a stream from {peer} broke");
                if view.leadership.borrow().leader == Some(peer) && examined.insert(peer) {
                    tokio::spawn(examine(context.peers.clone(), peer, context.config.window(), findings.clone()));
                }
            }
            refused = context.refusals.recv() => {
                let Some(refused) = refused else { return };
                log::debug!("{} withholds its vote ({:?})", refused.by, refused.round);
                if tally.refuse(refused, &known.electorate, known.majority) {
                    known.refresh(&context, &mut election, clock());
                    election.handle(clock(), Input::CampaignFailed);
                }
            }
            () = sleep_until(next_poll) => {}
        }
    }
}

/// A copy of the facts that the core knows, so that it is told changes only.
#[derive(Default)]
struct Known {
    electorate: BTreeSet<Uuid>,
    /// How many votes win an election.
    majority: usize,
    /// The leader and the term.
    leadership: (Option<Uuid>, u64),
    suspected: BTreeMap<Uuid, u64>,
    heard: Option<Instant>,
    pinged: Option<Instant>,
    /// Peers that have not answered the last ping yet.
    asked: BTreeSet<Uuid>,
    /// Peers that did not answer it in time.
    out_of_reach: BTreeSet<Uuid>,
}

impl Known {
    /// Tells the core what has changed.
    fn refresh(&mut self, context: &Context, election: &mut Election, now: Mono) {
        let view = &context.view;
        self.refresh_voters(view, election, now);
        let last = view.raft.data_metrics().borrow_watched().last_log;
        let freshness = last.map(|last| Freshness { term: last.committed_leader_id().term, index: last.index });
        election.handle(now, Input::Rank { freshness: freshness.unwrap_or_default(), priority: context.priority });
        election.handle(now, Input::SyncTime(view.sync_time()));
        election.handle(now, Input::RoundTrip(view.round_trips.longest()));
        self.refresh_leader(view, election, now);
        if let Some(leader) = self.leadership.0.filter(|leader| *leader != view.me())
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
        // While the voters change, an election needs a majority of the old and of the new ones. The larger number is
        // the least that can win.
        let majority = membership.get_joint_config().iter().map(|voters| voters.len() / 2 + 1).max().unwrap_or(1);
        if (&voters, majority) != (&self.electorate, self.majority) {
            self.electorate.clone_from(&voters);
            self.majority = majority;
            self.out_of_reach.retain(|peer| voters.contains(peer));
            view.round_trips.retain(&voters);
            // Ping at once: a new voter counts as out of reach until it has answered.
            self.pinged = None;
            election.handle(now, Input::Electorate(voters));
            election.handle(now, Input::Majority(majority));
        }
    }

    /// Tells the core about heartbeats and changes of leader.
    fn refresh_leader(&mut self, view: &ClusterView, election: &mut Election, now: Mono) {
        let Leadership { leader, term, .. } = *view.leadership.borrow();
        let (old_leader, old_term) = std::mem::replace(&mut self.leadership, (leader, term));
        // A heartbeat does not wake this driver. So the core learns of it late, but with its true time.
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
        // The heartbeat may have come from the new leader.
        if heard.is_some()
            && let Some(leader) = leader
        {
            self.heard = heard;
            election.handle(now, Input::LeaderHeard { leader, term });
        }
    }

    /// Pings the other voters if that is due. Returns the time of the next check.
    fn ping(&mut self, context: &Context, activity: Activity, findings: &mpsc::Sender<Finding>) -> Instant {
        // Without a leader, the core waits until it can reach a majority, so pings are more frequent.
        let settled = matches!(activity, Activity::Following | Activity::Leading | Activity::Idle);
        let view = &context.view;
        let led = view.leadership.borrow().leader.is_some();
        let heard = activity == Activity::Leading || view.contact.age().is_some_and(|age| age < PING_CALM);
        let calm = settled && led && heard;
        let every = if calm { PING_CALM } else { context.config.heartbeat * 3 / 2 };
        let now = Instant::now();
        let next_poll = |pinged| if calm { pinged + PING_CALM } else { now + POLL_INTERVAL };
        if let Some(pinged) = self.pinged.filter(|pinged| now - *pinged < every) {
            return next_poll(pinged);
        }
        self.pinged = Some(now);
        // A peer that answers more slowly could not take part in a vote either.
        let patience = context.view.round_trips.timeout(context.config.lease);
        for peer in self.electorate.iter().copied().filter(|peer| *peer != view.me()) {
            if !self.asked.insert(peer) {
                continue;
            }
            let calls = context.calls.clone();
            let findings = findings.clone();
            let round_trips = view.round_trips.clone();
            // A late answer still measures the distance, so the ping outlives the wait for it.
            let ping = tokio::spawn(async move {
                let answer = calls.call(peer, Call::Ping, patience.max(PING_CALM)).await;
                answer.inspect(|_| round_trips.note(peer, now.elapsed())).is_ok()
            });
            tokio::spawn(async move {
                let reached = matches!(timeout(patience, ping).await, Ok(Ok(true)));
                let _: Result<_, _> = findings.send(Finding::Reach(peer, reached)).await;
            });
        }
        next_poll(now)
    }
}

async fn examine(peers: Peers, leader: Uuid, patience: Duration, findings: mpsc::Sender<Finding>) {
    let dead = death::is_certain(&peers, leader, patience).await;
    let _: Result<_, _> = findings.send(Finding::Broken { leader, dead }).await;
}

fn perform(context: &Context, output: Output, findings: &mpsc::Sender<Finding>, campaign: &mut Option<JoinHandle<()>>) {
    match output {
        Output::Send { to, message } => {
            let calls = context.calls.clone();
            let findings = findings.clone();
            let patience = context.view.round_trips.timeout(context.config.lease);
            tokio::spawn(async move {
                if let Err(RpcError::Unsent(_)) = calls.call(to, Call::Election(message.encode()), patience).await {
                    let _: Result<_, _> = findings.send(Finding::Reach(to, false)).await;
                }
            });
        }
        Output::DropLease { dead } => {
            let Leadership { leader, term, .. } = *context.view.leadership.borrow();
            // This node may follow another leader by now.
            if leader == Some(dead) {
                context.view.contact.give_up(term);
            }
        }
        Output::Campaign => {
            let view = &context.view;
            // A voter whose disk hangs leaves the leadership to the others, if there are any.
            let is_unfit = view.disk.borrow().stalled().is_some() && view.voters().len() > 1;
            if is_unfit
                || view.has_dropped_state()
                || context.stopping.load(Ordering::Relaxed)
                || !view.eligibility.borrow().may_campaign
            {
                return;
            }
            // The engine syncs its own vote first. A second request before that is done would make it begin anew, and
            // on a slow disk it would never end.
            if campaign.as_ref().is_some_and(|campaign| !campaign.is_finished()) {
                return;
            }
            log::info!("no leader: campaigning");
            let view = view.clone();
            *campaign = Some(tokio::spawn(async move {
                let stopped = match leader_lease::campaign(&view).await {
                    Ok(()) => view.raft.is_initialized().await.err(),
                    Err(stopped) => Some(stopped),
                };
                if let Some(error) = stopped {
                    log::error!("the engine has stopped: {error}");
                }
            }));
        }
    }
}
