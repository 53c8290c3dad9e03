//! The HTTP calls: the routing table, and one file for each group of calls.
//!
//! A new call needs a handler with a `utoipa::path` attribute, and a row in the table. Then
//! `UPDATE=1 cargo test --lib openapi` generates `registry/openapi.json`.

mod clusters;
mod error;
mod health;
mod nodes;
mod openapi;

use actix_web::http::{Method, header};
use actix_web::{HttpRequest, Responder, web};
pub use error::Refusal;

/// 16 KiB: a registration with the longest names is under 2 KiB.
pub const MAX_BODY: usize = 16 * 1024;

/// Adds the routes, and the limits of their requests.
pub fn configure(app: &mut web::ServiceConfig) {
    let json = web::JsonConfig::default()
        .limit(MAX_BODY)
        // curl sends the content type of a form unless told otherwise.
        .content_type_required(false)
        .content_type(|_| true)
        .error_handler(|error, _| Refusal::from(error).into());
    app.app_data(json)
        .app_data(web::QueryConfig::default().error_handler(|error, _| Refusal::from(error).into()))
        .default_service(web::to(|request: HttpRequest| async move { Refusal::no_path(request.path()) }));
    route(app);
}

macro_rules! routes {
    ($($path:literal { $($($method:ident)|+ => $module:ident::$handler:ident),+ })+) => {
        fn route(app: &mut web::ServiceConfig) {
            $(
                let resource = on($path, &[$($(stringify!($method)),+),+]);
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

// The server omits the body of a response to HEAD.
routes! {
    "/nodes" { GET | HEAD => nodes::list }
    "/nodes/{id}" { PUT => nodes::register, DELETE => nodes::deregister }
    "/seeds" { GET | HEAD => nodes::seeds }
    "/clusters" { GET | HEAD => clusters::list }
    "/clusters/{name}" { PUT => clusters::found, DELETE => clusters::forget }
    "/livez" { GET | HEAD => health::livez }
    "/readyz" { GET | HEAD => health::readyz }
    "/metrics" { GET | HEAD => health::metrics }
    "/openapi.json" { GET | HEAD => openapi::get }
}

/// The query of a call without parameters. A misspelt parameter is refused.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct NoQuery {}

/// A path with its methods. Any other method is answered with 405 and this list.
fn on(path: &str, methods: &'static [&str]) -> actix_web::Resource {
    web::resource(path).default_service(web::to(move |request: HttpRequest| async move {
        let refusal = Refusal::no_method(request.method(), request.path());
        refusal.customize().insert_header((header::ALLOW, methods.join(", ")))
    }))
}

/// The last segment of the path. actix would replace bytes that are not UTF-8, so it is decoded here.
fn last_segment(request: &HttpRequest) -> Result<String, Refusal> {
    let raw = request.uri().path().rsplit('/').next().unwrap_or_default();
    let decoded = percent_encoding::percent_decode_str(raw).decode_utf8();
    decoded.map(|text| text.into_owned()).map_err(|_| Refusal::bad_request("the path is not UTF-8"))
}

#[cfg(test)]
mod tests;
