//! Renders Jinja templates. Keys are text, so this module replaces the coercions of minijinja that would misread them.

mod json;
mod source;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, Output, State, UndefinedBehavior, Value, filters};
use muster_client::api::settings::Switch;
use muster_common::text;

use super::version::Files;
use crate::commands::configuration::{PrefixContents, value_as_text};
use crate::failure::{Failure, Status};
use crate::output;

/// Bounds the work that values can cause in a template: this many instructions, or 64 times as many bytes.
const TEMPLATE_FUEL: u64 = 5_000_000;
/// The fuel does not cover the indentation of `tojson`.
const MAX_JSON_INDENT: usize = 64;
/// How deeply lists and maps may nest. minijinja prints and drops them recursively. `fromjson` yields up to 128 levels.
const MAX_VALUE_DEPTH: usize = 200;
/// How many items of a list or a map a check may visit for the fuel of one instruction.
const ITEMS_PER_FUEL: usize = 16;

/// The built-in filters that get a check for missing keys, because minijinja lets many of them through. The others
/// either exist to handle missing values, like `default` and `select`, or reject them already, like `length`.
const CHECKED_FILTERS: &str = "abs attr batch capitalize chain dictsort e escape first float format groupby \
    indent int join last lines lower max min pprint replace reverse round safe slice sort split string sum \
    title tojson trim unique upper zip";

/// The tests that order two values, with the operator that each stands for.
const ORDERING_TESTS: [(&str, &str); 4] =
    [("< lt lessthan", "<"), ("<= le", "<="), ("> gt greaterthan", ">"), (">= ge", ">=")];

/// Compiled templates, by the names of the files that they produce.
pub(super) struct Templates(Environment<'static>);

impl Templates {
    pub(super) fn load(paths: &[PathBuf]) -> Result<Self, Failure> {
        let mut templates = Self(new_environment().map_err(template_failure)?);
        for path in paths {
            let source = text::read_file(path, text::MAX_CONTENT_BYTES);
            let source = source.map_err(|error| Failure::from_file_error(path, &error))?;
            let name = if path.extension() == Some("j2".as_ref()) { path.file_stem() } else { path.file_name() };
            let name = name.unwrap_or_default().to_string_lossy().into_owned();
            if templates.0.get_template(&name).is_ok() {
                return Err(Failure::new(Status::Usage, format!("two templates would write the file {name}")));
            }
            templates.add(name, &source).map_err(template_failure)?;
        }
        Ok(templates)
    }

    pub(super) fn names(&self) -> Vec<&str> {
        self.0.templates().map(|(name, _)| name).collect()
    }

    pub(super) fn render(&self, contents: &PrefixContents) -> Result<Files, Failure> {
        let context = new_context(contents.entries.iter().map(|(name, entry)| (&name[..], &entry.value[..])));
        let render = |(name, template): (&str, minijinja::Template<'_, '_>)| {
            Ok((name.into(), template.render(&context).map_err(template_failure)?.into()))
        };
        self.0.templates().map(render).collect()
    }

    fn add(&mut self, name: String, source: &str) -> Result<(), Error> {
        let source = source::add_checks(&name, source, self.0.syntax())?;
        self.0.add_template_owned(name, source)
    }
}

fn new_context<'a>(keys: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Value {
    let to_value = |bytes: &[u8]| str::from_utf8(bytes).map_or_else(|_| Value::from(bytes), Value::from);
    let keys = Value::from_pairs(keys.map(|(name, value)| (to_value(name), to_value(&value_as_text(value)))));
    Value::from_pairs([("keys", keys)])
}

fn new_environment() -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    environment.set_syntax(SyntaxConfig::builder().keep_trailing_newline(true).trim_blocks(true).build()?);
    // A misspelled or missing key must not become an empty string in a configuration file.
    environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_formatter(format_value);
    environment.set_fuel(Some(TEMPLATE_FUEL));
    add_checked_filters(&mut environment);
    add_selecting_filters(&mut environment);
    environment.add_filter("fromjson", json::parse_json);
    environment.add_filter("bool", parse_bool);
    environment.add_filter("quote", quote_for_shell);
    environment.set_unknown_method_callback(|state, value, method, arguments| {
        // It allocates any width that the string asks for, without fuel.
        if method == "format" {
            return Err(invalid("use the filter `format` instead of the method, as in `'%s' | format(name)`"));
        }
        arguments.iter().try_for_each(|argument| check_defined(state, argument))?;
        minijinja_contrib::pycompat::unknown_method_callback(state, value, method, arguments)
    });
    for (names, operator) in ORDERING_TESTS {
        for name in names.split(' ') {
            environment.add_test(name, move |state: &mut State<'_, '_>, left: Value, right: Value| {
                is_ordered(state, &left, operator, &right)
            });
        }
    }

    // The `source` module inserts the calls of these three. A true value yields only its truth, because a result costs fuel
    // by its size. An empty one stays as it is, because `and` returns it.
    environment.add_filter(
        "__condition",
        |value: Value| {
            if value.is_true() { Value::from(is_true(&value)) } else { value }
        },
    );
    environment.add_function("__ordered", |state: &mut State<'_, '_>, chain: Rest<Value>| {
        chain.windows(3).step_by(2).try_fold(true, |holds, link| {
            Ok::<_, Error>(holds && is_ordered(state, &link[0], link[1].as_str().unwrap_or_default(), &link[2])?)
        })
    });
    environment.add_filter("__assigned", check_assigned);
    Ok(environment)
}

/// Returns whether `value` holds as a condition.
fn is_true(value: &Value) -> bool {
    value.is_true() && !value.as_str().is_some_and(|text| text.trim().eq_ignore_ascii_case("false"))
}

/// Makes `select` and its relatives agree with `if` when they are given no test.
fn add_selecting_filters(environment: &mut Environment<'static>) {
    fn or_condition(test: Option<String>) -> Option<Cow<'static, str>> {
        Some(test.map_or(Cow::Borrowed("__condition"), Cow::Owned))
    }
    environment.add_test("__condition", |value: Value| is_true(&value));
    for name in ["select", "reject"] {
        let filter = if name == "select" { filters::select } else { filters::reject };
        environment.add_filter(
            name,
            move |state: &mut State<'_, '_>, items: Value, test: Option<String>, rest: Rest<ValueOrKwargs>| {
                filter(state, items, or_condition(test), rest)
            },
        );
    }
    for name in ["selectattr", "rejectattr"] {
        let filter = if name == "selectattr" { filters::selectattr } else { filters::rejectattr };
        environment.add_filter(
            name,
            move |state: &mut State<'_, '_>,
                  items: Value,
                  path: String,
                  test: Option<String>,
                  rest: Rest<ValueOrKwargs>| {
                filter(state, items, Cow::Owned(path), or_condition(test), rest)
            },
        );
    }
}

/// Replaces the [`CHECKED_FILTERS`] with versions that first check their arguments.
fn add_checked_filters(environment: &mut Environment<'static>) {
    let unchecked = Arc::new(environment.clone());
    for name in CHECKED_FILTERS.split(' ') {
        let unchecked = unchecked.clone();
        environment.add_filter(name, move |state: &mut State<'_, '_>, arguments: Rest<ValueOrKwargs>| {
            let mut arguments = arguments.into_values();
            // These filters pick one item, which is checked where it is used. Loops call them, so they must not walk the rest.
            let picks_item = matches!(name, "first" | "last" | "attr");
            for argument in arguments.iter().filter(|argument| !picks_item || argument.is_undefined()) {
                check_defined(state, argument)?;
            }
            if let ("tojson", Some(option)) = (name, arguments.get(1))
                && option.as_usize().or(option.get_attr("indent")?.as_usize()) > Some(MAX_JSON_INDENT)
            {
                return Err(invalid(format!("the indentation exceeds {MAX_JSON_INDENT}")));
            }
            if matches!(name, "min" | "max" | "sort")
                && let Some(Ok(items)) = arguments.first().map(Value::try_iter)
            {
                check_comparable(name, &Vec::from_iter(items.map(|item| item.kind())))?;
            }
            // A number from a file ends with a newline, which Jinja accepts and minijinja does not.
            if let ("int" | "float", Some(text)) = (name, arguments.first().and_then(Value::as_str)) {
                arguments[0] = Value::from(text.trim());
            }
            unchecked.empty_state().apply_filter(name, &arguments)
        });
    }
}

/// Fails if `value` is missing, or is a list or a map with a missing value in it.
fn check_defined(state: &mut State<'_, '_>, value: &Value) -> Result<(), Error> {
    visit_parts(state, value, 0, &|state, part| match part.kind() {
        // Printing the value gives the library's error, which names the key.
        ValueKind::Undefined => state.format(part.clone()).map(drop),
        ValueKind::Invalid => Err(invalid(part.to_string())),
        _ => Ok(()),
    })
}

/// Returns `value` if an attribute of `namespace` may hold it.
fn check_assigned(state: &mut State<'_, '_>, value: Value, namespace: Value) -> Result<Value, Error> {
    visit_parts(state, &value, 0, &|_, part| {
        if minijinja::tests::is_sameas(part, &namespace) {
            return Err(invalid("a namespace cannot contain itself"));
        }
        Ok(())
    })?;
    // A slice or a product is a view of another list, and no walk can see how deeply views nest.
    if value.kind() == ValueKind::Iterable {
        return Ok(Value::from(Vec::from_iter(value.try_iter()?)));
    }
    Ok(value)
}

/// Calls `visit` for `value` and all values in it. Fails if they nest too deeply.
fn visit_parts(
    state: &mut State<'_, '_>,
    value: &Value,
    depth: usize,
    visit: &impl Fn(&mut State<'_, '_>, &Value) -> Result<(), Error>,
) -> Result<(), Error> {
    if depth > MAX_VALUE_DEPTH {
        return Err(invalid(format!("a value is nested more than {MAX_VALUE_DEPTH} levels deep")));
    }
    visit(state, value)?;
    let kind = value.kind();
    if !matches!(kind, ValueKind::Seq | ValueKind::Iterable | ValueKind::Map) {
        return Ok(());
    }
    // Lists share their items, so a value that was cheap to build can have exponentially many parts.
    state.consume_fuel(1 + (value.len().unwrap_or_default() / ITEMS_PER_FUEL) as u64)?;
    for item in value.try_iter()? {
        let part = if kind == ValueKind::Map { value.get_item(&item)? } else { item };
        visit_parts(state, &part, depth + 1, visit)?;
    }
    Ok(())
}

/// Prints booleans, null, lists and maps as JSON does, where Jinja would print Python's `True` and `None`.
fn format_value(out: &mut Output<'_>, state: &mut State<'_, '_>, value: &Value) -> Result<(), Error> {
    match value.kind() {
        ValueKind::Bool => Ok(write!(out, "{}", value.is_true())?),
        ValueKind::None => Ok(out.write_str("null")?),
        ValueKind::Seq | ValueKind::Iterable | ValueKind::Map => {
            Ok(write!(out, "{}", state.apply_filter("tojson", std::slice::from_ref(value))?)?)
        }
        ValueKind::Bytes => Err(invalid("the value is not UTF-8 text")),
        _ => minijinja::escape_formatter(out, state, value),
    }
}

fn parse_bool(state: &mut State<'_, '_>, value: Value) -> Result<bool, Error> {
    match state.format(value)?.trim().parse::<Switch>() {
        Ok(Switch(is_on)) => Ok(is_on),
        // The value may be a secret, so the error leaves it out.
        Err(_) => Err(invalid("`bool` expects true, false, yes, no, on, off, 1 or 0")),
    }
}

/// Unlike [`output::shell_quote`], this keeps control characters as they are, so the result suits any `/bin/sh`.
fn quote_for_shell(state: &mut State<'_, '_>, value: Value) -> Result<String, Error> {
    let text = state.format(value)?;
    shlex::try_quote(&text).map(Cow::into_owned).map_err(|_| invalid("a shell cannot take a NUL byte"))
}

fn is_ordered(state: &mut State<'_, '_>, left: &Value, operator: &str, right: &Value) -> Result<bool, Error> {
    [left, right].into_iter().try_for_each(|operand| check_defined(state, operand))?;
    check_comparable(operator, &[left.kind(), right.kind()])?;
    Ok(match operator {
        "<" => left < right,
        "<=" => left <= right,
        ">" => left > right,
        _ => left >= right,
    })
}

fn check_comparable(operation: &str, kinds: &[ValueKind]) -> Result<(), Error> {
    if kinds.contains(&ValueKind::Number) && (kinds.contains(&ValueKind::String) || kinds.contains(&ValueKind::Bytes)) {
        return Err(invalid(format!("`{operation}` cannot compare text with a number; add `| int` or `| float`")));
    }
    Ok(())
}

fn invalid(problem: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidOperation, problem)
}

fn template_failure(error: Error) -> Failure {
    Failure::new(Status::Failed, format!("the template failed: {}", output::escape_control_chars(&error.to_string())))
}
