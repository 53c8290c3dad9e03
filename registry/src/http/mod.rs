//! The HTTP API: the routing table, and one file per group of endpoints.
//!
//! A new endpoint needs a handler with a `utoipa::path` attribute, and a row in the table. Then `UPDATE=1 cargo test
//! --lib openapi` generates `registry/openapi.json`.

mod clusters;
mod error;
mod health;
mod nodes;
mod openapi;

use std::fmt::Display;

use actix_web::http::{Method, header};
use actix_web::{HttpRequest, Responder, web};
pub use error::ApiError;
use muster_common::text;
use serde::de::DeserializeOwned;

/// The size limit for request bodies. It is generous: even with the longest names, a registration is under 2 KiB.
pub const MAX_BODY: usize = 16 * 1024;

/// Adds the routes to `app`, and configures the error responses.
pub fn configure_routes(app: &mut web::ServiceConfig) {
    app.app_data(web::QueryConfig::default().error_handler(|error, _| ApiError::from(error).into()))
        .default_service(web::to(|request: HttpRequest| async move { ApiError::unknown_path(request.path()) }));
    add_routes(app);
}

macro_rules! routes {
    ($($path:literal { $($($method:ident)|+ => $module:ident::$handler:ident),+ })+) => {
        fn add_routes(app: &mut web::ServiceConfig) {
            $(
                let resource = resource_with_405($path, &[$($(stringify!($method)),+),+]);
                app.service(resource$($(.route(web::method(Method::$method).to($module::$handler)))+)+);
            )+
        }

        /// The descriptions of all handlers.
        #[cfg(test)]
        #[derive(utoipa::OpenApi)]
        #[openapi(paths($($($module::$handler),+),+))]
        struct Operations;

        #[cfg(test)]
        const CALLS: &[&str] = &[$($($(concat!(stringify!($method), " ", $path)),+),+),+];
    };
}

// HEAD can share the handler of GET, because actix omits the body of a response to HEAD.
routes! {
    "/nodes" { GET | HEAD => nodes::list_nodes }
    "/nodes/{id}" { PUT => nodes::register_node, DELETE => nodes::deregister_node }
    "/seeds" { GET | HEAD => nodes::list_seeds }
    "/clusters" { GET | HEAD => clusters::list_clusters }
    "/clusters/{name}" { PUT => clusters::put_bootstrap_record, DELETE => clusters::delete_bootstrap_record }
    "/livez" { GET | HEAD => health::get_livez }
    "/readyz" { GET | HEAD => health::get_readyz }
    "/metrics" { GET | HEAD => health::get_metrics }
    "/openapi.json" { GET | HEAD => openapi::get_openapi }
}

/// The query string of an endpoint that has no parameters. Extracting it rejects any parameter, so typos are noticed.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct NoQuery {}

/// Creates the resource for a path. Other methods get a 405 with `methods` in the `Allow` header.
fn resource_with_405(path: &str, methods: &'static [&str]) -> actix_web::Resource {
    web::resource(path).default_service(web::to(move |request: HttpRequest| async move {
        let error = ApiError::method_not_allowed(request.method(), request.path());
        error.customize().insert_header((header::ALLOW, methods.join(", ")))
    }))
}

/// Reads a JSON body. It ignores the content type, because `curl -d` labels JSON as form data by default.
async fn read_json<T: DeserializeOwned>(body: web::Payload) -> Result<T, ApiError> {
    let bytes = body.to_bytes_limited(MAX_BODY).await.map_err(|_| ApiError::body_too_large())?;
    let bytes = bytes.map_err(ApiError::bad_request)?;
    let invalid = |why: &dyn Display| ApiError::bad_request(format!("invalid JSON body: {why}"));
    let json = text::decode(&bytes).map_err(|error| invalid(&error))?;
    serde_json::from_str(&json).map_err(|error| invalid(&error))
}

/// Returns the percent-decoded last segment of the request's path. Invalid UTF-8 is an error, whereas actix's own
/// extractor would silently replace the invalid bytes.
fn last_path_segment(request: &HttpRequest) -> Result<String, ApiError> {
    let raw = request.uri().path().rsplit('/').next().unwrap_or_default();
    let decoded = percent_encoding::percent_decode_str(raw).decode_utf8();
    decoded.map(|text| text.into_owned()).map_err(|_| ApiError::bad_request("invalid path: not valid UTF-8"))
}

#[cfg(test)]
mod tests;
