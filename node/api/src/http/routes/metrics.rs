//! `/metrics`: the client port's requests by route, followed by the metrics of other parts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use actix_web::body::{BodySize, MessageBody};
use actix_web::http::Method;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use muster_api::health::{Code, Condition, Level};
use muster_common::metrics::{CONTENT_TYPE, LatencyHistogram, MetricsPage};
use muster_common::warnings;
use muster_server::admin::readiness::WaitKind;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Route, layout};
use crate::AppState;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::responses::*;
use crate::http::query::Query;

const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "DELETE", "other"];
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
/// The number of metric series: one for each route, and one for all unknown paths.
const SERIES: usize = Route::ALL.len() + 1;

/// Counts responses. The label values are fixed, so a request finds its counters without a hash table.
#[derive(Debug)]
pub(crate) struct Metrics {
    series: [Series; SERIES],
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
    /// The last rendered `/metrics` page, and when its rendering started.
    latest_page: Mutex<Option<(Instant, Bytes)>>,
}

#[derive(Debug, Default)]
struct Series {
    counts: [[AtomicU64; CLASSES.len()]; METHODS.len()],
    took: LatencyHistogram,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        Self {
            latest_page: Mutex::default(),
            series: std::array::from_fn(|_| Series::default()),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
        }
    }

    /// Counts a response. `route` is `None` for a path that does not exist.
    pub(in crate::http) fn record_response(
        &self,
        route: Option<Route>,
        method: &Method,
        response: &HttpResponse,
        took: Duration,
    ) {
        let series = &self.series[route.map_or(SERIES - 1, |route| route as usize)];
        let class = usize::from(response.status().as_u16() / 100).clamp(1, CLASSES.len()) - 1;
        let method = METHODS.iter().position(|name| *name == method.as_str()).unwrap_or(METHODS.len() - 1);
        series.counts[method][class].fetch_add(1, Ordering::Relaxed);
        series.took.observe(took);
        if let BodySize::Sized(bytes) = response.body().size() {
            self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Adds the size of a request body to the total of received bytes.
    pub(crate) fn record_received_bytes(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn collect_metrics(&self, into: &mut MetricsPage) {
        let routes = || Route::ALL.iter().map(|route| route.template()).chain(["other"]).zip(&self.series);
        let mut responses = Vec::new();
        for (route, series) in routes() {
            for (method, classes) in METHODS.into_iter().zip(&series.counts) {
                for (class, count) in CLASSES.iter().zip(classes) {
                    let count = count.load(Ordering::Relaxed);
                    if count > 0 {
                        responses.push(([route, method, class], count));
                    }
                }
            }
        }
        into.add_multi_label_counters(
            "muster_http_requests_total",
            "Responses by route, method and status class.",
            ["route", "method", "status"],
            responses,
        );
        into.add_latency_histograms(
            "muster_http_request_seconds",
            "Time from the head of a request to its response, by route.",
            "route",
            routes().map(|(route, series)| (route, &series.took)),
        );
        let received = self.received_bytes.load(Ordering::Relaxed);
        into.add_counter("muster_http_received_bytes_total", "Bytes of request bodies received.", received);
        let sent = self.sent_bytes.load(Ordering::Relaxed);
        into.add_counter("muster_http_sent_bytes_total", "Bytes of response bodies sent.", sent);
    }
}

/// Metrics for Prometheus.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/metrics", tag = "operation", operation_id = "metrics",
    responses((status = 200, description = "Text format 0.0.4.", content((String = "text/plain"))), BadRequest),
))]
pub(super) async fn get_metrics(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    // This route needs no credentials, so render only one page at a time. All requests that arrived before the
    // rendering started share that page.
    let arrived = Instant::now();
    let mut latest = app.metrics.latest_page.lock().await;
    let page = match &*latest {
        Some((begun, page)) if *begun > arrived => page.clone(),
        _ => latest.insert((Instant::now(), render_metrics_page(app).await)).1.clone(),
    };
    Ok(HttpResponse::Ok().content_type(CONTENT_TYPE).body(page))
}

/// Returns the metrics of a node that is not running.
pub(super) fn standby_metrics(reason: WaitKind) -> HttpResponse {
    let mut page = describe_process();
    WaitKind::collect_metrics(Some(reason), &mut page);
    collect_conditions(&warnings::kept(), &mut page);
    HttpResponse::Ok().content_type(CONTENT_TYPE).body(page.encode())
}

/// Counts the conditions that are not notes. Subjects are left out, because this route needs no credentials.
fn collect_conditions(conditions: &[Condition], into: &mut MetricsPage) {
    debug_assert!(conditions.iter().all(|it| Code::OF_NODES.contains(&it.code)), "{conditions:?}");
    let count = |code: &Code| conditions.iter().filter(|it| it.code == *code && it.level != Level::Note).count();
    let counts = Code::OF_NODES.iter().map(|code| (code, count(code)));
    into.add_labeled_gauges("muster_conditions", "Warnings and critical conditions of this node.", "code", counts);
}

fn describe_process() -> MetricsPage {
    let mut page = MetricsPage::default();
    let version = [(env!("CARGO_PKG_VERSION"), 1)];
    page.add_labeled_gauges(
        "muster_build_info",
        "Always 1. The label is the version of this node.",
        "version",
        version,
    );
    page.add_process_metrics();
    page
}

async fn render_metrics_page(app: &AppState) -> Bytes {
    let mut page = describe_process();
    app.metrics.collect_metrics(&mut page);
    collect_conditions(&super::cluster::local_node_status(app).conditions, &mut page);
    let in_flight = app.load_limits.in_flight_count();
    page.add_gauge("muster_http_in_flight", "Requests in progress, including this one.", in_flight);
    let waiting = app.load_limits.waiting_request_count();
    page.add_gauge(
        "muster_http_waiting",
        "Requests in a long wait, such as lock requests, long polls and scans. They do not count as in flight.",
        waiting,
    );
    page.add_labeled_gauges(
        "muster_client_queued_requests",
        "Requests that waited in this node's fair queues, on average over ten seconds, by client address.",
        "client",
        app.activity.mean_traffic().queued_by_address(),
    );
    let unread_bytes = app.response_budget.budget().used() + app.event_budget.budget().used();
    page.add_gauge(
        "muster_http_answer_bytes",
        "Bytes of long responses and events that clients have not read yet.",
        unread_bytes,
    );
    let bodies = app.load_limits.body_bytes();
    page.add_gauge("muster_http_body_bytes", "Bytes of request bodies that are not written yet.", bodies);
    app.etcd.collect_metrics(&mut page);
    page.add_counter(
        "muster_auth_failures_total",
        "Wrong passwords and invalid tokens.",
        app.gate.failed_login_count(),
    );
    if let Some(left) = crate::security::security_status(app).certificate_seconds_left {
        page.add_gauge(
            "muster_tls_certificate_seconds_left",
            "Time until the certificate of --tls-cert expires.",
            left,
        );
    }
    app.reporter.collect_metrics(&mut page).await;
    layout::collect_metrics(app, &mut page).await;
    page.encode().into()
}
