//! The dashboard: the page at `/`, and the files under `/dashboard/` that it loads.
//!
//! ```text
//! page.html ──> main.js ──> views/*.js ──> lib/*.js ──> the node's HTTP API
//! ```
//!
//! The scripts are plain ES modules without a build step. Add a new module to [`FILES`], and format it with
//! `prettier --print-width 120 --write main.js lib views style.css`.
//!
//! - The page shows names and values that other nodes and clients chose, so it only ever sets text, never HTML.
//! - The content security policy allows only the style and the script that carry the response's nonce, and the modules
//!   that this script imports. It must not allow `'self'`, because `/kv` serves whatever clients have stored.

use actix_web::http::header::{self, HeaderValue};
use actix_web::{HttpRequest, HttpResponse};
use uuid::Uuid;

use super::error::ApiError;
#[cfg(test)]
use super::openapi::responses::*;
use super::query::Query;

/// Wraps a vendored UMD library in an ES module. The library finds `module.exports`, so it defines no global.
macro_rules! umd_as_module {
    ($path:literal) => {
        concat!(
            "/*\n",
            include_str!("vendor/LICENSES"),
            "*/\nconst exports = {}, module = { exports };\n",
            include_str!($path),
            "\nexport default module.exports;\n",
        )
    };
}

/// The path under `/dashboard/` and the content of each file.
const FILES: &[(&str, &str)] = &[
    ("main.js", include_str!("main.js")),
    ("lib/api.js", include_str!("lib/api.js")),
    ("lib/bytes.js", include_str!("lib/bytes.js")),
    ("lib/dom.js", include_str!("lib/dom.js")),
    ("lib/format.js", include_str!("lib/format.js")),
    ("lib/health.js", include_str!("lib/health.js")),
    ("lib/history.js", include_str!("lib/history.js")),
    ("lib/identity.js", include_str!("lib/identity.js")),
    ("lib/markup.js", include_str!("lib/markup.js")),
    ("lib/navigation.js", include_str!("lib/navigation.js")),
    ("lib/value.js", include_str!("lib/value.js")),
    ("views/changes.js", include_str!("views/changes.js")),
    ("views/charts.js", include_str!("views/charts.js")),
    ("views/editor.js", include_str!("views/editor.js")),
    ("views/events.js", include_str!("views/events.js")),
    ("views/header.js", include_str!("views/header.js")),
    ("views/key.js", include_str!("views/key.js")),
    ("views/keys.js", include_str!("views/keys.js")),
    ("views/leases.js", include_str!("views/leases.js")),
    ("views/manual.js", include_str!("views/manual.js")),
    ("views/node.js", include_str!("views/node.js")),
    ("views/overview.js", include_str!("views/overview.js")),
    ("views/ring.js", include_str!("views/ring.js")),
    ("views/search.js", include_str!("views/search.js")),
    ("views/usage.js", include_str!("views/usage.js")),
    ("views/watch.js", include_str!("views/watch.js")),
    ("vendor/diff.js", umd_as_module!("vendor/diff.js")),
    ("vendor/dygraph.js", umd_as_module!("vendor/dygraph.min.js")),
    // The manual pages that the dashboard's health findings link to. `manual/` contains symlinks to them, so that
    // `cargo package` includes the pages.
    ("docs/internals/storage.md", include_str!("manual/storage")),
    ("docs/operations/backup.md", include_str!("manual/backup")),
    ("docs/operations/corruption.md", include_str!("manual/corruption")),
    ("docs/operations/recovery.md", include_str!("manual/recovery")),
    ("docs/operations/secret.md", include_str!("manual/secret")),
    ("docs/reference/backups.md", include_str!("manual/backups")),
];

const STYLE: &str = include_str!("style.css");

const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
const JAVASCRIPT: HeaderValue = HeaderValue::from_static("text/javascript; charset=utf-8");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// The dashboard.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/", tag = "operation", operation_id = "dashboard",
    responses(
        (status = 200, description = "A page for people.", content((String = "text/html"))),
        BadRequest, Overloaded,
    ),
))]
pub(super) async fn get_dashboard_page(request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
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
        .body(format!(include_str!("page.html"), nonce = nonce, style = STYLE)))
}

/// Read a file of the dashboard.
#[cfg_attr(test, utoipa::path(
    get, path = "/dashboard/{file}", tag = "operation", operation_id = "dashboardFile",
    params(("file" = String, Path, description = "A script or a manual page. Paths may change in any release.")),
    responses(
        (status = 200, description = "The file.", content((String = "text/javascript"), (String = "text/plain"))),
        BadRequest, NotFound, Overloaded,
    ),
))]
pub(super) async fn get_dashboard_file(request: &HttpRequest, path: &str) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    let Some(content) = find_file(path) else {
        return Err(ApiError::no_such_path(request.path()));
    };
    let content_type = if path.ends_with(".js") { JAVASCRIPT } else { TEXT };
    Ok(HttpResponse::Ok()
        .insert_header((header::CONTENT_TYPE, content_type))
        .insert_header((header::X_CONTENT_TYPE_OPTIONS, "nosniff"))
        .body(content))
}

fn find_file(path: &str) -> Option<&'static str> {
    let (_, content) = FILES.iter().find(|(name, _)| *name == path)?;
    Some(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the dashboard's own modules, without the vendored libraries.
    fn own_modules() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
        FILES.iter().filter(|(path, _)| path.ends_with(".js") && !path.starts_with("vendor/"))
    }

    #[test]
    fn every_imported_module_and_linked_page_is_served() {
        for (path, source) in own_modules() {
            let directory = path.trim_end_matches(|character| character != '/');
            for literal in source.split('"') {
                // Modules are at most one directory deep, so `../` always leads to the root.
                let target = if let Some(name) = literal.strip_prefix("./") {
                    format!("{directory}{name}")
                } else if let Some(name) = literal.strip_prefix("../") {
                    name.to_owned()
                } else if literal.starts_with("docs/") {
                    literal.to_owned()
                } else {
                    continue;
                };
                assert!(find_file(&target).is_some(), "{path} refers to {target}, which is not in FILES");
            }
        }
    }

    #[test]
    fn no_module_parses_html() {
        for (path, source) in own_modules() {
            for api in ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTML", "DOMParser", "document.write"] {
                assert!(!source.contains(api), "{path} uses {api}");
            }
        }
    }
}
