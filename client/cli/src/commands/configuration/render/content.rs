//! Turns keys into files, one for each key or one for each template.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Serde, ValueKind};
use minijinja::{AutoEscape, Environment, ErrorKind, Output, State, UndefinedBehavior, Value};

use super::directory::Files;
use crate::commands::configuration::PrefixContents;
use crate::failure::{Failure, Status};

/// Returns one file for each key.
///
/// # Errors
/// If the name of a key is not a safe relative path. Leaving such a key out could publish half of a change.
pub(super) fn files_from_keys(contents: &PrefixContents) -> Result<Files, Failure> {
    let mut files = Files::new();
    for (name, entry) in &contents.entries {
        let refuse = |why| Err(Failure::new(Status::Failed, format!("the key {:?} {why}", entry.key)));
        // Other tools create such keys to show empty directories.
        if entry.key.as_bytes().ends_with(b"/") && entry.value.is_empty() {
            continue;
        }
        if name.contains(&0) || name.split(|byte| *byte == b'/').any(|part| matches!(part, b"" | b"." | b"..")) {
            return refuse("is not a valid path: it has a NUL byte, or a part that is empty, `.` or `..`");
        }
        let path = Path::new(OsStr::from_bytes(name));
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

    pub(super) fn render(&self, contents: &PrefixContents) -> Result<Files, Failure> {
        let to_value = |bytes: &[u8]| str::from_utf8(bytes).map_or_else(|_| Value::from(bytes), Value::from);
        let keys =
            Value::from_pairs(contents.entries.iter().map(|(name, entry)| (to_value(name), to_value(&entry.value))));
        let context = Value::from_pairs([("keys", keys)]);
        let render = |(name, template): (&str, minijinja::Template<'_, '_>)| {
            Ok((name.into(), template.render(&context).map_err(template_failure)?.into()))
        };
        self.0.templates().map(render).collect()
    }
}

/// Prints booleans and null as JSON does, where Jinja would print Python's `True` and `None`.
fn format_value(out: &mut Output<'_>, state: &mut State<'_, '_>, value: &Value) -> Result<(), minijinja::Error> {
    match value.kind() {
        ValueKind::Bool => Ok(write!(out, "{}", value.is_true())?),
        ValueKind::None => Ok(out.write_str("null")?),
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

    #[test]
    fn a_template_prints_json_literals_and_fails_on_what_it_cannot_print() {
        let Templates(environment) = Templates::load(&[]).unwrap();
        let keys = Value::from_pairs([("json", Value::from(r#"[true,null]"#)), ("binary", Value::from(&b"\xff"[..]))]);
        let render = |source| environment.render_str(source, Value::from_pairs([("keys", keys.clone())])).ok();
        assert_eq!(render("{% for it in keys.json | fromjson %}{{ it }} {% endfor %}\n").unwrap(), "true null ");
        assert_eq!([render("{{ keys.binary }}"), render("{{ keys.missing }}")], [None, None]);
    }
}
