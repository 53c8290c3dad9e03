//! Generates `node/api/openapi.json`.

use std::collections::BTreeSet;

use muster_api::openapi::{add_info_and_components, calls, operations};
use muster_test_support::transcript;
use serde_json::Value;
use utoipa::OpenApi;
use utoipa::openapi::path::Operation;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{self, Components, ObjectBuilder, Ref, RefOr, Schema};

use super::responses;
use crate::gate::PrivilegeLevel;
use crate::http::routes::{Operations, Route};

const INTRODUCTION: &str = "\
    A replicated key/value store. Every node takes writes and forwards them to the leader. \
    Every node serves reads, and the client chooses how fresh they are. \
    Unknown and repeated query parameters are refused. A `+` in a query is a space. \
    Once the cluster has users, a request without a valid one gets 401 and `unauthenticated`. \
    A user who lacks a permission gets 403 and `forbidden`.";

#[derive(OpenApi)]
#[openapi(
    servers((url = "/")),
    security((), ("password" = []), ("token" = []), ("certificate" = [])),
    tags(
        (name = "kv", description = "The log keyspace."),
        (name = "leases", description = "Leases and locks."),
        (name = "ring",
            description = "The ring keyspace. A quorum of a key's owners reads and writes it, without a leader."),
        (name = "cluster", description = "The state of the cluster, and changes to it."),
        (name = "operation", description = "For operators."),
        (name = "users", description = "Users, roles and tokens."),
        (name = "etcd", description = "etcd's API. The same port also serves it over gRPC."),
    ),
    components(schemas(muster_api::ErrorBody, muster_api::watch::Progress)),
)]
struct Frame;

fn generate() -> openapi::OpenApi {
    let mut api = Frame::openapi().merge_from(Operations::openapi());
    let components = api.components.as_mut().unwrap();
    responses::register(components);
    merge_variants(components, "OperationResult");
    name_variants(components);
    components.add_security_schemes_from_iter([
        ("password", SecurityScheme::Http(Http::new(HttpAuthScheme::Basic))),
        ("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer))),
        ("certificate", SecurityScheme::MutualTls { description: None, deprecated: None, extensions: None }),
    ]);
    for (template, path) in &mut api.paths.paths {
        let (route, _) = Route::match_path(template).expect("a described path has a route");
        for (method, operation) in operations(path) {
            if route.methods().contains(&(method, PrivilegeLevel::Anyone)) && route != Route::Gateway {
                operation.security = Some(Vec::new());
            }
            refuse_null_body(operation);
            for response in operation.responses.responses.values_mut() {
                if let RefOr::T(response) = response {
                    responses::link_headers(response);
                }
            }
        }
    }
    add_info_and_components(&mut api, "Muster, client port of a node", INTRODUCTION);
    api
}

/// Describes an enum as one object with exactly one of several properties. The clients of OpenAPI Generator cannot
/// tell a missing property from `null`, so in a `oneOf`, a nullable variant would match all other variants too.
fn merge_variants(components: &mut Components, name: &str) {
    let Some(RefOr::T(Schema::OneOf(choice))) = components.schemas.remove(name) else { panic!("{name} is no enum") };
    let mut merged =
        ObjectBuilder::new().description(choice.description).min_properties(Some(1)).max_properties(Some(1)).build();
    for variant in choice.items {
        let RefOr::T(Schema::Object(object)) = variant else { panic!("a variant of {name} has no data") };
        merged.properties.extend(object.properties);
    }
    components.schemas.insert(name.to_owned(), merged.into());
}

/// Gives each enum variant that carries data its own named schema. For example, the variant `put` of `Operation`
/// becomes `PutOperation`. Generated clients use these names, and openapi-python-client 0.29 fails on an unnamed
/// variant that contains an object.
fn name_variants(components: &mut Components) {
    let mut named = Vec::new();
    for (parent, schema) in &mut components.schemas {
        let RefOr::T(Schema::OneOf(choice)) = schema else { continue };
        for variant in &mut choice.items {
            let RefOr::T(Schema::Object(object)) = variant else { continue };
            let [tag] = &object.required[..] else { continue };
            let mut name: String = tag.split('_').map(|word| word[..1].to_uppercase() + &word[1..]).collect();
            name.push_str(parent);
            object.max_properties = Some(1);
            let reference = Ref::from_schema_name(&name).into();
            named.push((name, std::mem::replace(variant, reference)));
        }
    }
    components.schemas.extend(named);
}

/// Removes `null` from the schema of an optional request body. utoipa allows `null` there, but the server only accepts
/// an omitted body.
fn refuse_null_body(operation: &mut Operation) {
    if let Some(RefOr::T(body)) = &mut operation.request_body
        && let Some(RefOr::T(content)) = body.content.get_mut("application/json")
        && let Some(RefOr::T(Schema::OneOf(choice))) = &content.schema
    {
        content.schema = choice.items.iter().find(|item| matches!(item, RefOr::Ref(_))).cloned();
    }
}

#[test]
fn the_file_is_current() {
    let text = generate().to_pretty_json().unwrap() + "\n";
    transcript::assert_matches(concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"), &text);
}

#[test]
fn the_described_calls_are_the_routed_ones() {
    let mut routed = BTreeSet::new();
    for route in Route::ALL {
        routed.extend(route.methods().iter().map(|(method, _)| format!("{method} {}", route.template())));
    }
    assert_eq!(calls(generate()), routed);
}

#[test]
fn every_reference_has_a_target() {
    let whole = serde_json::to_value(generate()).unwrap();
    let mut open = vec![&whole];
    while let Some(value) = open.pop() {
        if let Some(Value::String(target)) = value.get("$ref") {
            assert!(whole.pointer(target.trim_start_matches('#')).is_some(), "{target}");
        }
        match value {
            Value::Object(object) => open.extend(object.values()),
            Value::Array(items) => open.extend(items),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
}
