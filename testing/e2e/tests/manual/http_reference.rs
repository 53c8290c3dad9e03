//! Generates the HTTP references of nodes and registries from their OpenAPI descriptions. `UPDATE=1` rewrites the pages.
//!
//! A page supplies the order of the calls, and an example of each, which `manual.rs` runs:
//!
//! ````text
//! ### `GET /kv/{key}`       written by hand
//! Read a key. ...           generated
//! ```console                written by hand, up to the next heading
//! ````
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use muster_test_support::transcript;
use serde_json::Value;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const HEADERS_HEADING: &str = "\n## Response headers\n";

struct Generator<'a> {
    api: &'a Value,
    /// The anchor of the first call that has each parameter. Later calls link there instead of repeating the text.
    explained: BTreeMap<String, String>,
}

impl<'a> Generator<'a> {
    /// Returns the page with its generated parts replaced, or says what an author has to add.
    fn render(api: &'a Value, page: &str) -> Result<String, String> {
        let mut generator = Self { api, explained: BTreeMap::new() };
        let mut missing = generator.calls();
        let page = page.split(HEADERS_HEADING).next().unwrap();
        let mut sections = page.split("\n### `");
        let mut output = sections.next().unwrap().to_owned();
        for section in sections {
            let (call, _) = section.split_once('`').unwrap();
            if !missing.remove(call) {
                return Err(format!("{call} is listed twice, or is not in the OpenAPI description"));
            }
            let example = section.find("```console\n").ok_or(format!("{call} has no example"))?;
            output += &format!("\n### `{call}`\n\n{}\n\n{}", generator.render_call(call), &section[example..]);
        }
        if let Some(call) = missing.first() {
            return Err(format!("{call} needs a heading and an example"));
        }
        let headers = &api["components"]["headers"];
        if !headers.is_null() {
            output += &format!("{HEADERS_HEADING}\n");
        }
        for (name, header) in members(headers) {
            output += &format!("- `{name}`: {}\n", prose(&header["description"]));
        }
        Ok(output)
    }

    fn calls(&self) -> BTreeSet<String> {
        let mut calls = BTreeSet::new();
        for (path, item) in members(&self.api["paths"]) {
            for (method, _) in members(item).filter(|(method, _)| alias_of(item, method).is_none()) {
                calls.insert(format!("{} {path}", method.to_uppercase()));
            }
        }
        calls
    }

    fn render_call(&mut self, call: &str) -> String {
        let (method, path) = call.split_once(' ').unwrap();
        let method = method.to_lowercase();
        let item = &self.api["paths"][path];
        let operation = &item[&method];
        let mut summary = format!("{} {}", prose(&operation["summary"]), prose(&operation["description"]));
        for (alias, _) in members(item).filter(|(other, _)| alias_of(item, other) == Some(&method)) {
            summary = format!("{} Also `{}`.", summary.trim_end(), alias.to_uppercase());
        }
        let mut lines = self.parameters(call, operation);
        lines.extend(self.body(&operation["requestBody"]));
        lines.extend(responses(operation));
        format!("{}\n\n- {}", summary.trim_end(), lines.join("\n- "))
    }

    fn parameters(&mut self, call: &str, operation: &Value) -> Vec<String> {
        let mut lines = Vec::new();
        let mut links = Vec::new();
        for parameter in elements(&operation["parameters"]) {
            let name = prose(&parameter["name"]);
            let location = prose(&parameter["in"]);
            let label = match location.as_str() {
                "path" => format!("`{{{name}}}`"),
                "query" => format!("`?{name}`"),
                _ => format!("`{name}` {location}"),
            };
            let required = parameter["required"] == true && location != "path";
            let line = field(&label, required, &parameter["description"], &parameter["schema"]);
            if let Some(anchor) = self.explained.get(&line) {
                links.push(format!("[{label}](#{anchor})"));
            } else {
                self.explained.insert(line.clone(), anchor(call));
                lines.push(line);
            }
        }
        if !links.is_empty() {
            lines.push(format!("Takes {}", links.join(", ")));
        }
        lines
    }

    fn body(&self, body: &'a Value) -> Vec<String> {
        let schema = self.resolve(&body["content"]["application/json"]["schema"]);
        if schema.is_null() && !body.is_null() {
            return vec![format!("Body: {}", prose(&body["description"]))];
        }
        let mut lines = Vec::new();
        for (name, property) in members(&schema["properties"]) {
            // An optional field of a named type is a choice between that type and null.
            let property = elements(&property["oneOf"]).next().unwrap_or(property);
            let required = elements(&schema["required"]).any(|other| other == name);
            lines.push(field(&format!("`\"{name}\"`"), required, &property["description"], property));
        }
        for variant in elements(&schema["oneOf"]) {
            for (name, content) in members(&self.resolve(variant)["properties"]) {
                let content = self.resolve(content);
                let fields = code_list(members(&content["properties"]).map(|(name, _)| name.clone()));
                let shape = if fields.is_empty() { prose(&content["type"]) } else { fields };
                lines.push(format!("`\"{name}\"`: {shape}"));
            }
        }
        lines
    }

    fn resolve(&self, schema: &'a Value) -> &'a Value {
        schema["$ref"].as_str().map_or(schema, |target| self.api.pointer(&target[1..]).unwrap())
    }
}

/// Returns the method under which the page describes this method, if it has no section of its own.
fn alias_of(item: &Value, method: &str) -> Option<&'static str> {
    match method {
        "head" => Some("get"),
        "post" if item["put"].is_object() => Some("put"),
        _ => None,
    }
}

fn field(label: &str, required: bool, description: &Value, schema: &Value) -> String {
    let mut line = format!("{label}{}: {}", if required { " (required)" } else { "" }, prose(description));
    let values = code_list(elements(&schema["enum"]).map(prose));
    if !values.is_empty() {
        line += &format!(" Values: {values}.");
    }
    match &schema["default"] {
        Value::String(default) if !default.is_empty() => format!("{line} Default: `{default}`."),
        Value::Number(default) => format!("{line} Default: {default}."),
        _ if schema["type"] == "boolean" => format!("{line} Boolean."),
        _ => line,
    }
}

fn responses(operation: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    let mut headers = BTreeSet::new();
    let mut errors = Vec::new();
    for (status, response) in members(&operation["responses"]) {
        if response["$ref"].is_string() {
            errors.push(status.as_str());
        } else {
            let status = if status == "default" { "Otherwise" } else { status };
            lines.push(format!("**{status}**: {}", prose(&response["description"])));
            headers.extend(members(&response["headers"]).map(|(name, _)| name.clone()));
        }
    }
    // The page says once that every response has this header.
    headers.remove("Muster-Node");
    if !headers.is_empty() {
        lines.push(format!("[Response headers](#response-headers): {}", code_list(headers.into_iter())));
    }
    if !errors.is_empty() {
        lines.push(format!("[Errors](#statuses-and-errors): {}", errors.join(", ")));
    }
    lines
}

/// Returns a description as one line of Markdown, in which the paths of manual pages are links.
fn prose(text: &Value) -> String {
    let link = |word: &str| match word.strip_prefix("docs/").and_then(|path| path.split_once(".md")) {
        Some((page, rest)) => format!("[the guide](../{page}.md){rest}"),
        None => word.to_owned(),
    };
    text.as_str().unwrap_or_default().split_whitespace().map(link).collect::<Vec<_>>().join(" ")
}

/// Returns the anchor that GitHub and mdBook give to a heading.
fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-").replace(['/', '{', '}', '.'], "")
}

fn code_list(names: impl Iterator<Item = String>) -> String {
    names.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

/// Returns the members of an object by name, whether or not serde_json was built to preserve their order.
fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten().collect::<BTreeMap<_, _>>().into_iter()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

#[test]
fn the_pages_match_the_openapi_descriptions() {
    for (server, page) in [("node/api", "http"), ("registry", "registry")] {
        let api = serde_json::from_slice(&fs::read(format!("{ROOT}/{server}/openapi.json")).unwrap()).unwrap();
        let page = format!("{ROOT}/docs/reference/{page}.md");
        transcript::assert_matches(&page, &Generator::render(&api, &fs::read_to_string(&page).unwrap()).unwrap());
    }
}

#[test]
fn every_call_needs_one_section_with_an_example() {
    let api = serde_json::json!({"paths": {"/a": {"get": {}, "head": {}}}});
    let render = |calls: &str| Generator::render(&api, calls);
    assert!(render("\n### `GET /a`\n```console\n").is_ok());
    assert_eq!(render("").unwrap_err(), "GET /a needs a heading and an example");
    assert_eq!(render("\n### `GET /a`\n").unwrap_err(), "GET /a has no example");
    assert!(render("\n### `GET /b`\n```console\n").unwrap_err().contains("not in the OpenAPI description"));
}
