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

const PAGE: &str = include_str!("page.html");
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
        .body(PAGE.replace("NONCE", &nonce)))
}
