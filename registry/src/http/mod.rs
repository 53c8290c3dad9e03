//! The HTTP calls: the routing table, and one file for each group of calls.

mod clusters;
mod error;
mod health;
mod nodes;

use actix_web::http::header::{self, HeaderValue};
use actix_web::{HttpRequest, HttpResponse, Route, guard, web};
pub use error::Refusal;

/// 16 KiB: a registration with the longest names is under 2 KiB.
pub const MAX_BODY: usize = 16 * 1024;

/// The routes. A test compares them with `openapi.json`.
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

#[rustfmt::skip]
fn route(app: &mut web::ServiceConfig) {
    app.service(on("/nodes", READS).route(read().to(nodes::list)))
        .service(on("/nodes/{id}", "PUT, DELETE").route(web::put().to(nodes::register)).route(web::delete().to(nodes::deregister)))
        .service(on("/seeds", READS).route(read().to(nodes::seeds)))
        .service(on("/clusters", READS).route(read().to(clusters::list)))
        .service(on("/clusters/{name}", "PUT, DELETE").route(web::put().to(clusters::found)).route(web::delete().to(clusters::forget)))
        .service(on("/livez", READS).route(read().to(health::livez)))
        .service(on("/readyz", READS).route(read().to(health::readyz)))
        .service(on("/metrics", READS).route(read().to(health::metrics)))
        .service(on("/openapi.json", READS).route(read().to(openapi)));
}

const READS: &str = "GET, HEAD";

/// The server answers HEAD like GET, without the body.
fn read() -> Route {
    web::route().guard(guard::Any(guard::Get()).or(guard::Head()))
}

/// The query of a call without parameters. A misspelt parameter is refused.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct NoQuery {}

/// A path with its methods. Any other method is answered with 405 and this list.
fn on(path: &str, methods: &'static str) -> actix_web::Resource {
    web::resource(path).default_service(web::to(move |request: HttpRequest| async move {
        let mut answer = HttpResponse::from_error(Refusal::no_method(request.method(), request.path()));
        answer.headers_mut().insert(header::ALLOW, HeaderValue::from_static(methods));
        answer
    }))
}

/// The description, with the version of this program.
async fn openapi(_: web::Query<NoQuery>) -> HttpResponse {
    let version = concat!("\"", env!("CARGO_PKG_VERSION"), "\"");
    let text = include_str!("openapi.json").replacen("\"VERSION\"", version, 1);
    HttpResponse::Ok().content_type("application/json").body(text)
}

/// The last segment of the path. actix would replace bytes that are not UTF-8, so it is decoded here.
fn last_segment(request: &HttpRequest) -> Result<String, Refusal> {
    let raw = request.uri().path().rsplit('/').next().unwrap_or_default();
    let decoded = percent_encoding::percent_decode_str(raw).decode_utf8();
    decoded.map(|text| text.into_owned()).map_err(|_| Refusal::bad_request("the path is not UTF-8"))
}

#[cfg(test)]
mod tests;
