//! Turns keys into files, one for each key or one for each template.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Rest, Serde, ValueKind, ValueOrKwargs};
use minijinja::{AutoEscape, Environment, ErrorKind, Output, State, UndefinedBehavior, Value};

use super::directory::Files;
use crate::commands::configuration::{PrefixContents, trim_single_line};
use crate::failure::{Failure, Status};

/// The most parts that a path may have. Each directory takes a block on every machine, but only two bytes of a key.
const MAX_PATH_DEPTH: usize = 16;

/// Bounds the work that values can cause in a template: this many instructions, or 64 times as many bytes.
const TEMPLATE_FUEL: u64 = 5_000_000;
/// The fuel does not cover the indentation of `tojson`.
const MAX_JSON_INDENT: usize = 64;

/// The built-in filters that get a check for missing keys, because minijinja lets many of them through. The others
/// either exist to handle missing values, like `default` and `select`, or reject them already, like `length`.
const CHECKED_FILTERS: &str = "abs attr batch bool capitalize chain dictsort e escape first float format groupby \
    indent int join last lines lower max min pprint replace reverse round safe slice sort split string sum \
    title tojson trim unique upper zip";

/// Returns one file for each key. If `only` has top-level names, it leaves out the keys that are not under one of them.
///
/// # Errors
/// If the name of a key is not a safe relative path. Leaving such a key out could publish half of a change.
pub(super) fn files_from_keys(contents: &PrefixContents, only: &[String]) -> Result<Files, Failure> {
    let mut files = Files::new();
    for (name, entry) in &contents.entries {
        let path = Path::new(OsStr::from_bytes(name));
        if !only.is_empty() && !only.iter().any(|wanted| path.starts_with(wanted)) {
            continue;
        }
        let refuse = |why: &str| Err(Failure::new(Status::Failed, format!("the key {:?} {why}", entry.key)));
        // Other tools create such keys to show empty directories.
        if entry.key.as_bytes().ends_with(b"/") && entry.value.is_empty() {
            continue;
        }
        if name.contains(&0) || name.split(|byte| *byte == b'/').any(|part| matches!(part, b"" | b"." | b"..")) {
            return refuse("is not a valid path: it has a NUL byte, or a part that is empty, `.` or `..`");
        }
        if path.iter().count() > MAX_PATH_DEPTH {
            return refuse(&format!("is a path of more than {MAX_PATH_DEPTH} parts"));
        }
        if path.ancestors().any(|above| files.contains_key(above)) {
            return refuse("needs a directory where another key needs a file");
        }
        files.insert(path.to_owned(), entry.value.clone());
    }
    Ok(files)
}

/// Compiled templates, by the names of the files that they produce.
pub(super) struct Templates(Environment<'static>);

impl Templates {
    pub(super) fn load(paths: &[PathBuf]) -> Result<Self, Failure> {
        let mut environment = Environment::new();
        let syntax = SyntaxConfig::builder().keep_trailing_newline(true).trim_blocks(true).build();
        environment.set_syntax(syntax.map_err(template_failure)?);
        // A misspelled or missing key must not become an empty string in a configuration file.
        environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_formatter(format_value);
        environment.set_fuel(Some(TEMPLATE_FUEL));
        add_checked_filters(&mut environment);
        environment.add_filter("fromjson", parse_json);
        for path in paths {
            let source = std::fs::read_to_string(path).map_err(|error| Failure::from_file_error(path, &error))?;
            let name = if path.extension() == Some("j2".as_ref()) { path.file_stem() } else { path.file_name() };
            let name = name.unwrap_or_default().to_string_lossy().into_owned();
            if environment.get_template(&name).is_ok() {
                return Err(Failure::new(Status::Usage, format!("two templates would write the file {name}")));
            }
            environment.add_template_owned(name, source).map_err(template_failure)?;
        }
        Ok(Self(environment))
    }

    pub(super) fn names(&self) -> Vec<&str> {
        self.0.templates().map(|(name, _)| name).collect()
    }

    pub(super) fn render(&self, contents: &PrefixContents) -> Result<Files, Failure> {
        let to_value = |bytes: &[u8]| str::from_utf8(bytes).map_or_else(|_| Value::from(bytes), Value::from);
        let values = contents.entries.iter().map(|(name, entry)| (name, trim_single_line(&entry.value)));
        let keys = Value::from_pairs(values.map(|(name, value)| (to_value(name), to_value(value))));
        let context = Value::from_pairs([("keys", keys)]);
        let render = |(name, template): (&str, minijinja::Template<'_, '_>)| {
            Ok((name.into(), template.render(&context).map_err(template_failure)?.into()))
        };
        self.0.templates().map(render).collect()
    }
}

/// Replaces the [`CHECKED_FILTERS`] with versions that first check their arguments.
fn add_checked_filters(environment: &mut Environment<'static>) {
    let unchecked = Arc::new(environment.clone());
    for name in CHECKED_FILTERS.split(' ') {
        let unchecked = unchecked.clone();
        environment.add_filter(name, move |state: &mut State<'_, '_>, arguments: Rest<ValueOrKwargs>| {
            let mut arguments = arguments.into_values();
            arguments.iter().try_for_each(|argument| check_defined(state, argument))?;
            if let ("tojson", Some(option)) = (name, arguments.get(1))
                && option.as_usize().or(option.get_attr("indent")?.as_usize()) > Some(MAX_JSON_INDENT)
            {
                let problem = format!("the indentation exceeds {MAX_JSON_INDENT}");
                return Err(minijinja::Error::new(ErrorKind::InvalidOperation, problem));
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
fn check_defined(state: &mut State<'_, '_>, value: &Value) -> Result<(), minijinja::Error> {
    match value.kind() {
        // Printing the value gives the library's error, which names the key.
        ValueKind::Undefined => state.format(value.clone()).map(drop),
        ValueKind::Seq | ValueKind::Iterable => value.try_iter()?.try_for_each(|item| check_defined(state, &item)),
        ValueKind::Map => value.try_iter()?.try_for_each(|key| check_defined(state, &value.get_item(&key)?)),
        _ => Ok(()),
    }
}

/// Prints booleans, null, lists and maps as JSON does, where Jinja would print Python's `True` and `None`.
fn format_value(out: &mut Output<'_>, state: &mut State<'_, '_>, value: &Value) -> Result<(), minijinja::Error> {
    match value.kind() {
        ValueKind::Bool => Ok(write!(out, "{}", value.is_true())?),
        ValueKind::None => Ok(out.write_str("null")?),
        ValueKind::Seq | ValueKind::Iterable | ValueKind::Map => {
            Ok(write!(out, "{}", state.apply_filter("tojson", std::slice::from_ref(value))?)?)
        }
        ValueKind::Bytes => Err(minijinja::Error::new(ErrorKind::InvalidOperation, "the value is not UTF-8 text")),
        _ => minijinja::escape_formatter(out, state, value),
    }
}

fn parse_json(text: &str) -> Result<Value, minijinja::Error> {
    match serde_json::from_str::<serde_json::Value>(text) {
        Ok(json) => Ok(Serde(json).into()),
        Err(error) => Err(minijinja::Error::new(ErrorKind::InvalidOperation, format!("invalid JSON: {error}"))),
    }
}

fn template_failure(error: minijinja::Error) -> Failure {
    Failure::new(
        Status::Failed,
        format!("the template failed: {}", crate::output::escape_control_chars(&error.to_string())),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(source: &str) -> Result<String, minijinja::Error> {
        let Templates(environment) = Templates::load(&[]).unwrap();
        let texts = [("json", "[true,null]"), ("flag", "false"), ("huge", "99999999999999")];
        let texts = texts.map(|(name, text)| (name, Value::from(text)));
        let keys = Value::from_pairs(texts.into_iter().chain([("binary", Value::from(&b"\xff"[..]))]));
        environment.render_str(source, Value::from_pairs([("keys", keys)]))
    }

    #[test]
    fn a_template_prints_json_literals_and_may_test_for_a_key() {
        for (source, expected) in [
            ("{% for it in keys.json | fromjson %}{{ it }} {% endfor %}\n", "true null "),
            ("{{ keys.json | fromjson }}", "[true, null]"),
            ("{{ '80\n' | int + 1 }} {{ '0.5\r\n' | float }}", "81 0.5"),
            ("{{ [1] | tojson(indent=1) }}", "[\n 1\n]"),
            ("{% if keys.missing %}a{% elif keys.flag %}b{% endif %}", "b"),
            ("{{ keys.missing is defined }} {{ keys.missing | default('a') | tojson }}", "false \"a\""),
            ("{{ [keys.missing, '1'] | select | map('fromjson') | join }}", "1"),
            ("{{ ('a' if keys.missing) | upper }}{{ '<' | e }}", "&lt;"),
        ] {
            assert_eq!(render(source).unwrap(), expected, "{source}");
        }
    }

    #[test]
    fn no_filter_hides_a_missing_key() {
        let others =
            "count length items list map('upper') select reject selectattr('a') rejectattr('a') fromjson".split(' ');
        let filtered = CHECKED_FILTERS.split(' ').chain(others).map(|filter| format!("keys.missing | {filter}"));
        let nested =
            ["keys.missing", "[keys.missing]", "{'a': [keys.missing]} | tojson", "[1, 2] | join(keys.missing)"];
        for expression in filtered.chain(nested.map(str::to_owned)) {
            assert!(render(&format!("{{{{ {expression} }}}}")).is_err(), "{expression}");
        }
    }

    #[test]
    fn a_hostile_value_is_an_error() {
        assert!(render("{{ keys.binary }}").is_err());
        for filter in ["indent(n)", "tojson(n)", "tojson(indent=n)", "slice(n)", "batch(n, 0)"] {
            assert!(render(&format!("{{% set n = keys.huge | int %}}{{{{ [1] | {filter} }}}}")).is_err(), "{filter}");
        }
    }
}
