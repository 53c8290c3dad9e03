//! `/livez`, `/readyz` and `/metrics`.

use std::collections::BTreeMap;

use actix_web::{HttpResponse, web};
use muster_api::health::{Check, Health};
use muster_common::metrics::{CONTENT_TYPE, MetricsPage};

use super::NoQuery;
use crate::registry::Registry;

fn health_response(checks: impl IntoIterator<Item = (&'static str, Check)>) -> HttpResponse {
    let checks: BTreeMap<String, Check> = checks.into_iter().map(|(name, check)| (name.to_owned(), check)).collect();
    let health = Health::new(checks);
    if health.ok { HttpResponse::Ok().json(health) } else { HttpResponse::ServiceUnavailable().json(health) }
}

/// Check that the process responds.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/livez", operation_id = "livez",
    responses((status = 200, body = Health, description = "The process is alive.")),
))]
pub(super) async fn get_livez(_: web::Query<NoQuery>) -> HttpResponse {
    health_response([("http", Check { ok: true, message: "answers".to_owned() })])
}

/// Check that the registry can save its data.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/readyz", operation_id = "readyz",
    responses(
        (status = 200, body = Health, description = "Every check passed."),
        (status = 503, body = Health, description = "A check failed."),
    ),
))]
pub(super) async fn get_readyz(registry: web::Data<Registry>, _: web::Query<NoQuery>) -> HttpResponse {
    let report = registry.status_report();
    let disk = match report.write_error {
        None => Check { ok: true, message: "writable".to_owned() },
        Some(error) => Check {
            ok: false,
            message: format!(
                "failed to save the node list: {error}; free some space or check the disk (the registry keeps retrying)"
            ),
        },
    };
    let message = match report.conflicts.len() {
        0 => format!("registered nodes: {}, bootstrap records: {}", report.nodes, report.records),
        count => format!("names shared by more than one cluster: {count}; see /clusters"),
    };
    health_response([("disk", disk), ("clusters", Check { ok: true, message })])
}

/// Metrics for Prometheus.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/metrics", operation_id = "metrics",
    responses((status = 200, description = "Prometheus text.", content((String = "text/plain")))),
))]
pub(super) async fn get_metrics(registry: web::Data<Registry>, _: web::Query<NoQuery>) -> HttpResponse {
    let report = registry.status_report();
    let counters = report.counters;
    let mut page = MetricsPage::default();
    page.add_process_metrics();
    page.add_gauge("muster_registry_nodes", "Nodes registered now.", report.nodes);
    page.add_gauge("muster_registry_foundings", "Clusters with a bootstrap record.", report.records);
    page.add_gauge("muster_registry_conflicts", "Cluster names with more than one id.", report.conflicts.len());
    page.add_counter("muster_registry_registered_total", "Nodes that were not known before.", counters.registered);
    page.add_counter("muster_registry_renewed_total", "Leases renewed.", counters.renewed);
    page.add_counter("muster_registry_lapsed_total", "Nodes whose lease expired.", counters.lapsed);
    page.add_counter(
        "muster_registry_deregistered_total",
        "Nodes forgotten at their own request.",
        counters.deregistered,
    );
    page.add_counter(
        "muster_registry_founded_total",
        "Bootstrap records stored since the start.",
        counters.bootstrapped,
    );
    HttpResponse::Ok().content_type(CONTENT_TYPE).body(page.encode())
}
