//! The errors, headers and bodies that the descriptions of several calls share.

use std::collections::BTreeMap;

use utoipa::openapi::{
    Components, Content, Header, KnownFormat, ObjectBuilder, Ref, RefOr, Response, SchemaFormat, Type,
};
use utoipa::{IntoResponses, ToSchema};

pub(crate) const JSON_BODY: &str = "JSON, with any Content-Type. Unknown fields are refused.";

/// Any bytes.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(crate) struct Binary(());

/// Defines a type for each error, which a handler lists among its `responses`.
macro_rules! errors {
    ($($name:ident($status:literal, $headers:expr, $description:literal),)+) => {
        $(
            pub(crate) struct $name;

            impl IntoResponses for $name {
                fn responses() -> BTreeMap<String, RefOr<Response>> {
                    BTreeMap::from([($status.to_string(), Ref::from_response_name(stringify!($name)).into())])
                }
            }
        )+

        fn errors() -> Vec<(String, RefOr<Response>)> {
            vec![$((stringify!($name).to_owned(), error(&$headers, $description).into())),+]
        }
    };
}

errors! {
    BadRequest(400, [], "The request is malformed. The message names the problem."),
    NotFound(404, [], "There is no such key, member, value or path."),
    RequestTimeout(408, [], "The body did not arrive in time."),
    Conflict(409, [], "The request contradicts the current state."),
    Gone(410, [], "The history no longer has the revision. `oldest_revision` names the oldest one."),
    ConditionFailed(412, ["Muster-Revision", "ETag"],
        "`If-Match` or `If-None-Match` does not hold. `ETag` has the current revision, unless the key is absent."),
    TooLarge(413, [], "The key or the body is too large."),
    UnsupportedEncoding(415, [], "The body has a `Content-Encoding`, which this node does not support."),
    Overloaded(429, ["Retry-After"], "Too many requests are in progress. Retry after `Retry-After` seconds."),
    Internal(500, [], "A bug or a disk failure on this node. Its log has the details."),
    Unavailable(503, ["Retry-After"],
        "There is no leader (`no_leader`), the node is starting or stopping (`not_ready`), or the wanted \
        freshness was not reached in time (`too_stale`). Retry after `Retry-After` seconds."),
    Timeout(504, [], "The request timed out. The outcome is unknown."),
    DiskFull(507, [], "The disk is full. Nothing was applied."),
}

/// Returns the name, schema and description of each response header. Handlers refer to these headers by name.
fn headers() -> Vec<(&'static str, ObjectBuilder, &'static str)> {
    let text = || ObjectBuilder::new().schema_type(Type::String);
    let uuid = || text().format(Some(SchemaFormat::KnownFormat(KnownFormat::Uuid)));
    let number = || ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(0));
    vec![
        ("Muster-Node", uuid(), "The node that responded."),
        ("Muster-Leader", uuid(), "The leader, if this node knows one."),
        (
            "Muster-Revision",
            number(),
            "The revision of a write. For a read, the last revision that this node had applied.",
        ),
        ("Muster-Create-Revision", number(), "The revision that created the key."),
        (
            "Muster-Staleness-Ms",
            text().pattern(Some("^([0-9]+|unknown)$")),
            "An upper bound on how stale the response is, in milliseconds, or `unknown`. It includes time for \
             which the machine was suspended, but not a pause by the hypervisor of a virtual machine.",
        ),
        ("ETag", text(), "The key's modify revision in quotes."),
        ("Retry-After", number(), "Seconds."),
        ("X-Content-Type-Options", text().enum_values(Some(["nosniff"])), "The value may come from anyone."),
        (
            "Content-Security-Policy",
            text().enum_values(Some(["sandbox; default-src 'none'"])),
            "The value may come from anyone.",
        ),
        (
            "Muster-Context",
            text(),
            "Names the versions of the key. A write that sends it back replaces these, and no others.",
        ),
        (
            "Muster-Siblings",
            number(),
            "How many values and deletes the key has, if more than one: clients have written at the same time.",
        ),
        ("Muster-Copies", text(), "How many owners of the key certainly have this, and how many there are: `2/3`."),
        (
            "Muster-Layout",
            number(),
            "The version of the ring's layout that the node uses. A slot table with another version may name \
             other owners.",
        ),
        ("Muster-Key-Version", number(), "The number of writes since the key was created."),
        ("Muster-Lease", text(), "The lease of the key, if it has one."),
        ("Muster-Ttl-Ms", number(), "With `with_ttl=true`, the milliseconds until the key expires, if it does."),
        ("Muster-Read-Revision", number(), "The revision that `revision` or `time` has chosen."),
        ("Muster-Oldest-Revision", number(), "The oldest revision that can be read."),
    ]
}

/// Adds the errors and headers to the document.
pub(super) fn register(components: &mut Components) {
    components.responses.extend(errors());
    for (name, schema, description) in headers() {
        let mut header = Header::new(schema);
        header.description = Some(description.to_owned());
        components.headers.insert(name.to_owned(), header.into());
    }
}

/// Links the headers of a response to their descriptions, and adds the header that every response has.
pub(super) fn link_headers(response: &mut Response) {
    let names = response.headers.keys().map(String::as_str).chain(["Muster-Node"]);
    response.headers = names.map(link).collect();
}

fn link(header: &str) -> (String, RefOr<Header>) {
    (header.to_owned(), RefOr::Ref(Ref::new(format!("#/components/headers/{header}"))))
}

fn error(headers: &[&str], description: &str) -> Response {
    let mut response = Response::new(description);
    let body = Content::new(Some(Ref::from_schema_name("ErrorBody")));
    response.content.insert("application/json".to_owned(), body.into());
    response.headers = headers.iter().copied().chain(["Muster-Node"]).map(link).collect();
    response
}
