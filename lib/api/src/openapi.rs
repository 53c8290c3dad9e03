//! The parts that the OpenAPI descriptions of the node and the registry share. Only the tests of those two programs
//! enable this module.
//!
//! The doc comments of this crate's types become the descriptions of their schemas. So those comments state limits as
//! numbers instead of linking to constants.

use std::collections::BTreeSet;

use utoipa::ToSchema;
use utoipa::openapi::path::{Operation, PathItem};
use utoipa::openapi::{Info, LicenseBuilder, OpenApi, RefOr, Response, Schema};
use uuid::Uuid;

/// The text that describes the HTTP behavior that the node and the registry have in common.
const COMMON_RULES: &str = "\
    Methods that are not listed are answered with 405, and other paths with 404. \
    Every response carries `Cache-Control: no-store`. \
    A web page of another site may not change anything, and a server on loopback refuses host names that are not its \
    own. Both are answered with 403 and the code `forbidden`. \
    A request that cannot be parsed is answered with a bare 400, 408 or 431, and the connection is closed.";

// utoipa treats every type named `Value` as arbitrary JSON, so fields of type `kv::Value` use this schema instead.
/// Bytes in base64: the standard alphabet, with padding.
#[derive(Debug, ToSchema)]
#[schema(content_encoding = "base64")]
pub struct Base64(pub String);

/// A value. It has at most one of these fields.
#[derive(Debug, ToSchema)]
pub struct TextOrBase64 {
    /// The value, if it is UTF-8 without control characters other than tabs and line breaks.
    #[schema(nullable = false)]
    pub text: Option<String>,
    /// Any other value.
    #[schema(nullable = false)]
    pub base64: Option<Base64>,
}

// This type stands in for a flattened `Option<BootstrapRecord>`, which utoipa cannot describe.
/// The fields of a bootstrap record. They are absent if there is no record.
#[derive(Debug, ToSchema)]
pub struct OptionalBootstrapRecord {
    /// The cluster's id.
    #[schema(nullable = false)]
    pub cluster_id: Option<Uuid>,
    /// The bootstrap node.
    #[schema(nullable = false)]
    #[schema(rename = "founder")]
    pub bootstrap_node: Option<Uuid>,
    /// The clusters that this cluster has replaced, if any.
    #[schema(nullable = false)]
    pub replaces: Option<Vec<Uuid>>,
}

/// Completes the description that utoipa has derived from the handlers of a server.
///
/// The version is the placeholder `VERSION`, which the server fills in when it serves the file. That way, the generated
/// file does not change with each release.
pub fn add_info_and_components(api: &mut OpenApi, title: &str, introduction: &str) {
    api.info = Info::new(title, "VERSION");
    api.info.description = Some(format!("{introduction}\n\n{COMMON_RULES}"));
    let license = env!("CARGO_PKG_LICENSE");
    api.info.license = Some(LicenseBuilder::new().name(license).identifier(Some(license)).build());
    for path in api.paths.paths.values_mut() {
        adapt_head_operation(path);
        adapt_post_operation(path);
    }
    // Remove `ErrorCode::Other` from the schema, because no server sends it.
    if let Some(components) = &mut api.components
        && let Some(RefOr::T(Schema::Object(schema))) = components.schemas.get_mut("ErrorCode")
        && let Some(codes) = &mut schema.enum_values
    {
        codes.retain(|code| code != "other");
    }
}

/// The operations of a path, each with its method.
pub fn operations(path: &mut PathItem) -> impl Iterator<Item = (&'static str, &mut Operation)> {
    let PathItem { get, head, put, post, delete, .. } = path;
    let all = [("GET", get), ("HEAD", head), ("PUT", put), ("POST", post), ("DELETE", delete)];
    all.into_iter().filter_map(|(method, operation)| Some((method, operation.as_mut()?)))
}

/// All described calls, such as `GET /kv/{key}`.
pub fn calls(api: OpenApi) -> BTreeSet<String> {
    let mut calls = BTreeSet::new();
    for (template, mut path) in api.paths.paths {
        calls.extend(operations(&mut path).map(|(method, _)| format!("{method} {template}")));
    }
    calls
}

/// Gives the path's HEAD operation a unique id and removes its response bodies. utoipa generates it as a copy of GET,
/// because the two share a handler.
fn adapt_head_operation(path: &mut PathItem) {
    let Some(head) = &mut path.head else { return };
    if let Some(id) = &mut head.operation_id {
        id[..1].make_ascii_uppercase();
        id.insert_str(0, "head");
    }
    head.summary.get_or_insert_default().push_str(" Headers only.");
    for response in head.responses.responses.values_mut() {
        match response {
            RefOr::T(response) => response.content.clear(),
            RefOr::Ref(_) => *response = Response::new("As for GET, without the body.").into(),
        }
    }
}

/// Gives the path's POST operation a unique id if it shares its handler with PUT.
fn adapt_post_operation(path: &mut PathItem) {
    if path.post == path.put
        && let Some(post) = &mut path.post
    {
        post.operation_id = post.operation_id.take().map(|id| id.replacen("put", "post", 1));
        post.summary.get_or_insert_default().push_str(" The same as PUT.");
    }
}
