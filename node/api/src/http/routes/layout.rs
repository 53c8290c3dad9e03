//! `/cluster/ring`: which nodes own the ring's slots, which slots are moving, and why tombstones are retained.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::Key;
use muster_api::error::ErrorCode;
use muster_api::ring::{ForgetRequest, KeyOwners, Ring, RingNode, SlotTable, Tombstones};
use muster_api::users::{Access, KeyspaceKind};
use muster_common::metrics::MetricsPage;
use muster_common::tasks::join_all;
use muster_ring_core::record::timestamp_to_millis;
use muster_ring_core::{Layout, NodeNumber, Record};
use muster_server::service::ring::RingError;
use muster_store::model::Keys;
use serde::Serialize;
use tokio::time::timeout;

use super::cluster;
use crate::AppState;
use crate::audit::Action;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{Query, invalid_parameter};
use crate::http::{caller, response};

/// The overview of the ring may read from the disk. If that takes longer, `/metrics` responds without it.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

/// The response to `GET /cluster/ring`. The query selects the variant.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged)]
enum RingView {
    Overview(Ring),
    Owners(KeyOwners),
    Slots(SlotTable),
}

/// Show which nodes own the ring, or one key.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/cluster/ring", tag = "cluster", operation_id = "ring",
    params(
        ("key" = Option<String>, Query, description = "Show the owners of this key."),
        ("show" = inline(Option<params::Show>), Query,
            description = "`repair` also asks each node for the state of its repair. `slots` returns the owners of \
                every slot. Neither can be combined with `key`."),
    ),
    responses(
        (status = 200, body = RingView, description = "The layout as this node knows it."),
        BadRequest, Overloaded, Internal, Unavailable,
    ),
))]
pub(super) async fn get_ring_layout(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let key = query.take_ring_key("key")?.map(Key::new).transpose()?;
    let show = query.take_text("show");
    query.reject_unknown_parameters()?;
    let view = match (key, show.as_deref()) {
        (Some(key), None) => {
            app.keyspace.check_has_data()?;
            let allow = || {
                app.gate.check_key_access(&caller(request), Access::Read, KeyspaceKind::Ring, || {
                    Keys::One(key.clone().into())
                })
            };
            RingView::Owners(app.gate.run_while_authorized(allow, inspect_key_owners(app, &key)).await??)
        }
        (Some(_), Some(show)) => return Err(invalid_parameter("show", show, "leave out either `show` or `key`")),
        (None, None) => RingView::Overview(build_ring_overview(app).await?),
        (None, Some("repair")) => RingView::Overview(build_ring_overview_with_repair_state(app).await?),
        (None, Some("slots")) => RingView::Slots(build_slot_table(&app.ring.layout())),
        (None, Some(other)) => return Err(invalid_parameter("show", other, "expected repair or slots")),
    };
    Ok(response::ok_json(&view))
}

/// Forget the ring data of a member that is permanently gone.
///
/// The owners can then purge old tombstones that this member never received. Fails with 409 if the member is alive.
/// Without `force`, it also fails while the member belongs to the cluster or owns slots. After 30 days, the cluster
/// does this automatically.
#[cfg_attr(test, utoipa::path(
    post, path = "/cluster/ring/{id}/forget", tag = "cluster", operation_id = "forgetRingMember",
    params(("id" = Uuid, Path, description = "The member."), params::Timeout),
    request_body(content = Option<ForgetRequest>, description = JSON_BODY),
    responses(
        (status = 200, body = Ring, description = "Forgotten."),
        BadRequest, NotFound, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal,
        Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn forget_ring_member(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    id: &str,
) -> Result<HttpResponse, ApiError> {
    let id = cluster::parse_member_id(id)?;
    let (timeout, ForgetRequest { force }) = cluster::parse_timeout_and_body(app, request, payload, &["force"]).await?;
    let caller = caller(request);
    let forgotten = app.admin.forget_ring_member(id, force, &caller.author, timeout);
    caller.audit(Action::ForgetRingData(id), forgotten).await?;
    Ok(response::ok_json(&build_ring_overview(app).await?))
}

async fn inspect_key_owners(app: &AppState, key: &Key) -> Result<KeyOwners, ApiError> {
    let layout = app.ring.layout();
    let name = |node: &NodeNumber| layout.node_name(*node);
    let bytes = key.as_bytes();
    let at = layout.slot_index_for_hash(layout.hash_key(bytes));
    let Some(slot) = layout.slots.get(at) else {
        let why = "the ring does not exist yet; the first request for a key in /d creates it";
        return Err(ApiError::new(ErrorCode::NotReady, why));
    };
    let copies = app.ring.fetch_record_from_owners(&layout, bytes).await;
    let mut latest = Record::default();
    for copy in copies.iter().filter_map(|(_, copy)| copy.as_ref()) {
        latest.merge(copy);
    }
    let behind = copies.iter().filter(|(_, copy)| copy.as_ref().is_some_and(|copy| *copy != latest));
    let silent = copies.iter().filter(|(_, copy)| copy.is_none());
    Ok(KeyOwners {
        key: key.to_string(),
        slot: at,
        owners: slot.owners.iter().map(name).collect(),
        next: slot.next.iter().flat_map(|next| &next.owners).map(name).collect(),
        behind: behind.map(|(node, _)| name(node)).collect(),
        silent: silent.map(|(node, _)| name(node)).collect(),
    })
}

fn build_slot_table(layout: &Layout) -> SlotTable {
    let serving: BTreeSet<&NodeNumber> = layout.slots.iter().flat_map(|slot| slot.read_group()).collect();
    let members = layout.members.iter().filter(|(number, _)| serving.contains(number));
    let (numbers, nodes): (Vec<NodeNumber>, _) = members.map(|(number, member)| (*number, member.id)).unzip();
    let index = |node: &NodeNumber| numbers.binary_search(node).ok();
    let slots = layout.slots.iter().map(|slot| slot.read_group().iter().filter_map(index).collect()).collect();
    SlotTable { version: layout.version, ring: layout.ring, nodes, slots }
}

/// Returns the overview with each node's repair state. This is optional because it calls every live node.
async fn build_ring_overview_with_repair_state(app: &AppState) -> Result<Ring, RingError> {
    let mut ring = build_ring_overview(app).await?;
    let live = ring.nodes.iter_mut().filter(|node| node.alive);
    join_all(live.map(|node| async move { node.repair = app.ring.fetch_repair_status(node.id).await })).await;
    Ok(ring)
}

pub(super) async fn build_ring_overview(app: &AppState) -> Result<Ring, RingError> {
    let layout = app.ring.layout();
    if layout.version == 0 {
        return Ok(Ring::default());
    }
    let mut zones: BTreeSet<&str> = layout.members.values().map(|member| member.zone.as_str()).collect();
    let health = app.reporter.cluster_health();
    zones.retain(|zone| !zone.is_empty() && !health.has_ring_quorum_without_zone(zone));
    let target = layout.compute_target_owners();
    let awaited = layout.awaited_disks();
    let will_move = |(slot, target): &(&muster_ring_core::Slot, &Vec<NodeNumber>)| {
        slot.next.is_none()
            && target.iter().any(|node| !slot.owners.contains(node))
            && slot.has_live_quorum_for_move(|node| !awaited.contains(&node))
    };
    let owned = count_slots_per_node(layout.slots.iter().flat_map(|slot| slot.owners.iter().copied()));
    let copying = count_slots_per_node(layout.slots.iter().flat_map(|slot| slot.receiving_nodes()));
    let wanted = count_slots_per_node(target.iter().flatten().copied());
    let of = |counts: &BTreeMap<NodeNumber, usize>, node| counts.get(node).copied().unwrap_or_default();
    let current = layout.members.iter().filter(|(_, member)| member.is_active_or_has_data());
    let nodes = current.map(|(number, member)| RingNode {
        id: member.id,
        name: member.name.clone(),
        zone: member.zone.clone(),
        alive: health.is_up(member.id),
        awaited: awaited.contains(number),
        slots: of(&owned, number),
        target: of(&wanted, number),
        filling: of(&copying, number),
        repair: None,
    });
    let mut ring = Ring {
        version: layout.version,
        copies: layout.copies,
        slots: layout.slots.len(),
        moving: layout.slots.iter().filter(|slot| slot.next.is_some()).count(),
        waiting: layout.slots.iter().zip(&target).filter(will_move).count(),
        unchanged_ms: duration_to_millis(app.ring.time_since_layout_change()),
        unavailable: health.unavailable_slot_count(),
        failures_tolerated: health.ring_failures_tolerated().unwrap_or_default(),
        needed_zones: zones.into_iter().map(str::to_owned).collect(),
        kept_deletes: None,
        horizon_ms: timestamp_to_millis(layout.horizon),
        nodes: nodes.collect(),
    };
    ring.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    ring.kept_deletes = app.ring.oldest_tombstone_age().await?.map(|age| Tombstones {
        oldest_ms: duration_to_millis(age),
        reason: tombstone_retention_reason(&layout, &ring),
    });
    Ok(ring)
}

fn count_slots_per_node(nodes: impl Iterator<Item = NodeNumber>) -> BTreeMap<NodeNumber, usize> {
    let mut counts = BTreeMap::new();
    for node in nodes {
        *counts.entry(node).or_default() += 1;
    }
    counts
}

/// Explains why tombstones are retained. A tombstone is purged once every node that may hold an older value has
/// compared its data with the owners.
fn tombstone_retention_reason(layout: &Layout, ring: &Ring) -> String {
    let has_data = |node: &&RingNode| layout.may_have_data(node.id);
    // A live node may have the same name as a dead one, for example after a recovery. The message then calls the dead
    // one "the former" node.
    let is_former = |node: &RingNode| ring.nodes.iter().any(|other| other.alive && other.name == node.name);
    let name = |node: &RingNode| format!("{}{}", if is_former(node) { "the former " } else { "" }, node.name);
    let down: Vec<String> = ring.nodes.iter().filter(has_data).filter(|node| !node.alive).map(name).collect();
    match &down[..] {
        [] if ring.moving + ring.waiting > 0 => "slots are moving".to_owned(),
        [] => "the nodes have not compared their data yet".to_owned(),
        [one] => format!("{one} is down"),
        _ => format!("{} are down", down.join(", ")),
    }
}

/// Adds the ring's metrics to `/metrics`.
pub(super) async fn collect_metrics(app: &AppState, into: &mut MetricsPage) {
    app.ring.collect_metrics(into);
    let Ok(Ok(ring)) = timeout(METRICS_TIMEOUT, build_ring_overview(app)).await else { return };
    let own = ring.nodes.iter().find(|node| node.id == app.identity.node_id());
    let owned = own.map_or(0, |node| node.slots);
    into.add_gauge("muster_ring_owned_slots", "Slots of the ring that this node owns.", owned);
    into.add_gauge(
        "muster_ring_moving_slots",
        "Slots that are moving to other nodes, or will.",
        ring.moving + ring.waiting,
    );
    into.add_gauge("muster_ring_unavailable_slots", "Slots without a quorum of live owners.", ring.unavailable);
    into.add_gauge(
        "muster_ring_oldest_delete_seconds",
        "Age of the oldest delete that this node keeps, because other nodes may not have received it; 0: none.",
        ring.kept_deletes.map_or(0.0, |kept| kept.oldest_ms as f64 / 1_000.0),
    );
}

fn duration_to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
