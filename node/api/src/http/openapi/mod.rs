//! `/openapi.json`: the description of the client port.
//!
//! ```text
//! types in lib/api + attributes of the handlers --(utoipa, in a test)--> node/api/openapi.json --> the program
//! ```
//!
//! This keeps the generator out of normal builds. The test fails if the file is stale.

#[cfg(test)]
mod document;
#[cfg(test)]
pub(super) mod params;
#[cfg(test)]
pub(super) mod responses;

use std::sync::LazyLock;

use actix_web::{HttpRequest, HttpResponse};

#[cfg(test)]
use self::responses::*;
use super::error::ApiError;
use super::query::Query;
use super::response;

const DESCRIPTION: &str = include_str!("../../../openapi.json");

/// Download this OpenAPI description.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/openapi.json", tag = "operation", operation_id = "description",
    responses((status = 200, body = Object, description = "OpenAPI 3.1."), BadRequest, Overloaded),
))]
pub(super) async fn get_openapi_document(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    // Build the text once and share it between responses, so that unauthenticated clients cannot make the node allocate
    // a copy for each request.
    static TEXT: LazyLock<String> =
        LazyLock::new(|| DESCRIPTION.replacen("\"VERSION\"", concat!("\"", env!("CARGO_PKG_VERSION"), "\""), 1));
    Ok(HttpResponse::Ok().content_type(response::JSON).body(TEXT.as_str()))
}
