//! `/livez`, `/readyz` and `/metrics`.

use std::collections::BTreeMap;

use actix_web::{HttpResponse, web};
use muster_api::health::{Check, Health};
use muster_common::metrics::{CONTENT_TYPE, Page};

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
pub(super) async fn livez(_: web::Query<NoQuery>) -> HttpResponse {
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
pub(super) async fn readyz(registry: web::Data<Registry>, _: web::Query<NoQuery>) -> HttpResponse {
    let report = registry.report();
    let disk = match report.write_error {
        None => Check { ok: true, message: "writable".to_owned() },
        Some(error) => Check {
            ok: false,
            message: format!(
                "the list of nodes cannot be written ({error}); free some space or check the disk. The registry tries \
                 again"
            ),
        },
    };
    let message = match report.conflicts.len() {
        0 => format!("{} nodes, {} bootstrap records", report.nodes, report.records),
        count => format!("{count} names have more than one cluster each; see /clusters"),
    };
    health_response([("disk", disk), ("clusters", Check { ok: true, message })])
}

/// Metrics for Prometheus.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/metrics", operation_id = "metrics",
    responses((status = 200, description = "Prometheus text.", content((String = "text/plain")))),
))]
pub(super) async fn metrics(registry: web::Data<Registry>, _: web::Query<NoQuery>) -> HttpResponse {
    let report = registry.report();
    let counters = report.counters;
    let mut page = Page::default();
    page.gauge("muster_registry_nodes", "Nodes registered now.", report.nodes);
    page.gauge("muster_registry_foundings", "Clusters with a bootstrap record.", report.records);
    page.gauge("muster_registry_conflicts", "Cluster names with more than one id.", report.conflicts.len());
    page.counter("muster_registry_registered_total", "Nodes that were not known before.", counters.registered);
    page.counter("muster_registry_renewed_total", "Leases renewed.", counters.renewed);
    page.counter("muster_registry_lapsed_total", "Nodes whose lease expired.", counters.lapsed);
    page.counter("muster_registry_deregistered_total", "Nodes forgotten at their own request.", counters.deregistered);
    page.counter("muster_registry_founded_total", "Bootstrap records stored since the start.", counters.bootstrapped);
    HttpResponse::Ok().content_type(CONTENT_TYPE).body(page.encode())
}
