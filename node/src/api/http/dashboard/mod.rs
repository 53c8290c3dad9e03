//! `/`: the dashboard, one page that reads its data from the other calls.
//!
//! Names and reasons on it come from other nodes, so the page only ever sets text. Its policy allows one style and one
//! script, which carry a new nonce in every response. Injected code does not run.

use actix_web::http::header::{self, HeaderValue};
use actix_web::{HttpRequest, HttpResponse};
use uuid::Uuid;

use super::error::ApiError;
#[cfg(test)]
use super::openapi::responses::*;
use super::query::Query;

const STYLE: &str = include_str!("style.css");

/// The libraries, the helpers, one file for each view, and the code that chooses the view.
const SCRIPT: &str = concat!(
    "/*\n",
    include_str!("vendor/LICENSES"),
    "*/\n",
    include_str!("vendor/dygraph.min.js"),
    include_str!("vendor/diff.js"),
    include_str!("common.js"),
    include_str!("health.js"),
    include_str!("charts.js"),
    include_str!("keys.js"),
    include_str!("key.js"),
    include_str!("events.js"),
    include_str!("usage.js"),
    include_str!("leases.js"),
    include_str!("ring.js"),
    include_str!("main.js"),
);

const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");

/// The dashboard.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/", tag = "operation", operation_id = "dashboard",
    responses(
        (status = 200, description = "A page for people.", content((String = "text/html"))),
        BadRequest, Overloaded,
    ),
))]
pub(super) async fn get(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::none(request)?;
    let nonce = Uuid::new_v4().simple().to_string();
    let policy = format!(
        "default-src 'none'; style-src 'nonce-{nonce}'; script-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    Ok(HttpResponse::Ok()
        .insert_header((header::CONTENT_TYPE, HTML))
        .insert_header((header::CONTENT_SECURITY_POLICY, policy))
        .insert_header((header::X_CONTENT_TYPE_OPTIONS, "nosniff"))
        .insert_header((header::REFERRER_POLICY, "no-referrer"))
        .body(format!(include_str!("page.html"), nonce = nonce, style = STYLE, script = SCRIPT)))
}
