//! `/openapi.json`. A test generates the file from the handlers, so a build of the registry needs no generator.

use std::sync::LazyLock;

use actix_web::{HttpResponse, web};

use super::NoQuery;

const DESCRIPTION: &str = include_str!("../../openapi.json");

/// Get the OpenAPI description of this API.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/openapi.json", operation_id = "openapi",
    responses((status = 200, body = Object, description = "OpenAPI 3.1.")),
))]
pub(super) async fn get_openapi(_: web::Query<NoQuery>) -> HttpResponse {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| DESCRIPTION.replacen("\"VERSION\"", concat!("\"", env!("CARGO_PKG_VERSION"), "\""), 1));
    HttpResponse::Ok().content_type("application/json").body(TEXT.as_str())
}

#[cfg(test)]
mod tests {
    use muster_api::openapi::{add_info_and_components, calls, operations};
    use muster_test_support::transcript;
    use utoipa::OpenApi;
    use utoipa::openapi::{Content, Ref, ResponseBuilder};

    use crate::http::{CALLS, Operations};

    const INTRODUCTION: &str = "\
        Discovery for Muster: tracks which nodes exist, and chooses the node that bootstraps a cluster. \
        It gives hints, and decides nothing about data. Unknown query parameters are refused.";

    #[test]
    fn the_file_is_current() {
        let mut api = Operations::openapi();
        let body = Content::new(Some(Ref::from_schema_name("ErrorBody")));
        let malformed = ResponseBuilder::new()
            .description("Malformed; nothing was changed.")
            .content("application/json", body)
            .build();
        for (_, operation) in api.paths.paths.values_mut().flat_map(operations) {
            // utoipa would name the modules of the handlers.
            operation.tags = None;
            operation.responses.responses.insert("400".to_owned(), malformed.clone().into());
        }
        add_info_and_components(&mut api, "Muster registry", INTRODUCTION);
        let text = api.to_pretty_json().unwrap() + "\n";
        transcript::assert_matches(concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"), &text);
    }

    #[test]
    fn the_described_calls_are_the_routed_ones() {
        assert_eq!(calls(Operations::openapi()), CALLS.iter().map(ToString::to_string).collect());
    }
}
