//! Runs `client/testdata/settings.txt`, the grammar of settings, against a program or the client library.
//!
//! `keys` pairs each kind in the table with one setting of that kind, as in `duration=timeout`. The table's other kinds
//! are skipped. `parse` gets the kind, and returns the value of its setting or the error's message.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::Command;

const TABLE: &str = include_str!("../../../client/testdata/settings.txt");
/// Makes the test run only the case with this number, whose variable its parent has set.
const ONLY_CASE: &str = "SETTINGS_TEST_CASE";

/// The value of a setting, or the error's message.
pub type Outcome = Result<String, String>;

/// One row of the table, from one source.
#[derive(Debug)]
struct Case {
    row: &'static str,
    kind: &'static str,
    key: String,
    source: &'static str,
    text: String,
    is_utf16: bool,
    expected: &'static str,
}

/// Runs the table against a parser of arguments, which excludes the program's name. The calling test must be named
/// `settings_follow_the_shared_table`, because it runs again in a child process for each variable.
pub fn check_program(keys: &str, parse: impl Fn(&str, Vec<OsString>) -> Outcome) {
    let only = std::env::var(ONLY_CASE).ok();
    for (number, case) in list_cases(keys).iter().enumerate() {
        let number = number.to_string();
        if only.as_ref().is_some_and(|only| *only != number) {
            continue;
        }
        if case.source == "variable" && only.is_none() {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["settings_follow_the_shared_table", "--nocapture"]).env_clear();
            let output = child.env(ONLY_CASE, number).env(variable_of(&case.key), &case.text).output().unwrap();
            assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{}\n{output:?}", case.row);
            continue;
        }
        case.check(|key, value| {
            parse(case.kind, Vec::from_iter(only.is_none().then(|| format!("--{key}={value}").into())))
        });
    }
}

/// Runs the table against a parser of variables.
pub fn check_library(keys: &str, parse: impl Fn(&str, BTreeMap<String, String>) -> Outcome) {
    for case in list_cases(keys).iter().filter(|case| case.source != "flag") {
        case.check(|key, value| parse(case.kind, BTreeMap::from([(variable_of(key), value.to_owned())])));
    }
}

fn variable_of(key: &str) -> String {
    format!("MUSTER_{}", key.to_uppercase().replace('-', "_"))
}

fn list_cases(keys: &str) -> Vec<Case> {
    let mut cases = Vec::new();
    let keys = BTreeMap::from_iter(keys.split_whitespace().map(|pair| pair.split_once('=').unwrap()));
    for row in TABLE.lines().filter(|row| !row.is_empty() && !row.starts_with('#')) {
        let [kind, sources, text, expected] = Vec::from_iter(row.split('|').map(str::trim))[..] else {
            panic!("{row}")
        };
        let Some(key) = keys.get(kind) else { continue };
        let is_utf16 = sources.ends_with("utf16");
        let sources = if sources == "all" { "flag variable file" } else { sources.trim_end_matches("utf16") };
        for source in sources.split_whitespace() {
            let text = serde_json::from_str(text).unwrap();
            cases.push(Case { row, kind, key: (*key).to_owned(), source, text, is_utf16, expected });
        }
    }
    assert!(keys.keys().all(|kind| cases.iter().any(|case| case.kind == *kind)), "unknown kind in {keys:?}");
    cases
}

impl Case {
    /// Writes the case's file, if it has one, and calls `parse` with the one setting that then must be given.
    fn check(&self, parse: impl Fn(&str, &str) -> Outcome) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let save = |text: &str| {
            std::fs::write(&file, self.encode(text)).unwrap();
            file.path().to_str().unwrap()
        };
        let Self { key, text, source, row, .. } = self;
        let outcome = match *source {
            "flag" | "variable" => parse(key, text),
            "file" => parse("config", save(&format!("{key} = {}", serde_json::json!(text)))),
            "toml" => parse("config", save(&text.replace("{key}", key).replace("{k_ey}", &key.replace('-', "_")))),
            "content" => parse(key, save(text)),
            _ => panic!("{row}"),
        };
        let is_right = match (self.expected.strip_prefix("error "), &outcome) {
            (Some(part), Err(message)) => message.contains(part) && !message.contains("hunter2"),
            (None, Ok(value)) => *value == serde_json::from_str::<String>(self.expected).unwrap(),
            (Some(_), Ok(_)) | (None, Err(_)) => false,
        };
        assert!(is_right, "{row}\n{key} from {source}: {outcome:?}");
    }

    fn encode(&self, text: &str) -> Vec<u8> {
        if self.is_utf16 {
            return format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        }
        let bytes_of = |c: char| match c {
            '\u{e000}'..='\u{e0ff}' => vec![c as u8],
            _ => c.to_string().into_bytes(),
        };
        text.chars().flat_map(bytes_of).collect()
    }
}
