//! While this node leads the log keyspace, it proposes the next change of the layout, as [`plan`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use muster_ring_core::plan::{self, Outlook, Report, Wanted};
use muster_ring_core::{Layout, Member, NodeNumber};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::service::Ring;
use super::wire::{RingAnswer, RingCall};
use crate::model::{Author, settings};

/// How often the leader looks for dead members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while slots move.
const LOOK_AT_MOVES: Duration = Duration::from_millis(50);
/// How often it asks for reports if nothing moves.
const ASK: Duration = Duration::from_secs(10);
/// How long a node may take to report. The moves of others go on without it.
const REPORT: Duration = Duration::from_millis(500);
/// How long a change may take to be committed. The next look shows what became of it.
const CHANGE: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub(super) async fn run(ring: Arc<Ring>) {
    let mut layout = ring.layout.clone();
    let mut last = (0, Wanted::new());
    let mut asked = Instant::now();
    // Whether a node has tombstones. Only then does the leader ask for `settled`, because that costs each node a sync.
    let mut has_tombstones = false;
    let mut silent = BTreeMap::new();
    loop {
        let moves = layout.borrow_and_update().slots.iter().any(|slot| slot.next.is_some());
        tokio::select! {
            changed = layout.changed() => if changed.is_err() { return },
            () = ring.view.replicas_changed() => {}
            () = sleep(if moves { LOOK_AT_MOVES } else { POLL_INTERVAL }) => {}
        }
        let now = layout.borrow().clone();
        if now.version == 0 || !ring.view.leads() {
            silent.clear();
            continue;
        }
        let seen = (now.version, ring.wanted(&dead(&ring, &now, &mut silent)));
        let leaves = |member: &Member| member.left.is_some() && member.may_have_data() && ring.is_alive(member.id);
        if !moves && seen == last && asked.elapsed() < ASK && !now.members.values().any(leaves) {
            continue;
        }
        let outlook = Outlook {
            reports: reports(&ring, &now, has_tombstones).await,
            survivor: if ring.view.cluster_id() == Some(now.cluster) { None } else { ring.last_number() },
            ..ring.outlook(seen.1.clone())
        };
        (last, asked) = (seen, Instant::now());
        has_tombstones = outlook.reports.values().any(|report| report.oldest_tombstone.is_some());
        if let Some(change) = plan::next_change(&now, &outlook)
            && let Err(error) = ring.keyspace.change_layout(change, &Author::Node, CHANGE).await
        {
            log::info!("the layout of the ring was not changed: {error}");
        }
    }
}

/// The unreachable members that have been silent for `replace-after`, or have already lost their slots. `silent`
/// records when each fell silent. A new leader starts over, which only delays the moves.
fn dead(ring: &Ring, layout: &Layout, silent: &mut BTreeMap<Uuid, Instant>) -> BTreeSet<Uuid> {
    let ids = layout.members.values().map(|member| member.id).filter(|id| *id != ring.me && !ring.view.reached(*id));
    *silent = ids.map(|id| (id, silent.get(&id).copied().unwrap_or_else(Instant::now))).collect();
    let replace_after = settings::replace_after(&ring.view.configuration().borrow());
    let has_left = |id| layout.member(id).is_some_and(|member| member.left.is_some());
    silent.iter().filter(|(id, since)| since.elapsed() >= replace_after || has_left(**id)).map(|(id, _)| *id).collect()
}

/// Asks all members that may have data.
async fn reports(ring: &Ring, layout: &Layout, settled: bool) -> BTreeMap<NodeNumber, Report> {
    let ask = async |number: NodeNumber, id| match ring.ask(id, RingCall::Report { settled }, REPORT).await? {
        RingAnswer::Report(report) => Some((number, report)),
        _ => None,
    };
    let members = layout.members.iter().filter(|(number, member)| {
        member.is_present() && layout.number(member.id) == Some(**number) && ring.is_alive(member.id)
    });
    join_all(members.map(|(number, member)| ask(*number, member.id))).await.into_iter().flatten().collect()
}
