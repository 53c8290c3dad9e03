//! The filter `fromjson`.
//!
//! serde_json turns an integer of more than 64 bits into a float. Its feature `arbitrary_precision` would change how all
//! other types of the program are parsed, so such integers pass through the parser as marked strings.

use minijinja::value::Serde;
use minijinja::{Error, Value};
use uuid::Uuid;

use super::invalid;

/// Every integer with fewer characters fits into 64 bits.
const LONG_INTEGER: usize = 20;

pub(super) fn parse_json(text: &str) -> Result<Value, Error> {
    let parse = |text| serde_json::from_str(text).map_err(|error| invalid(format!("invalid JSON: {error}")));
    let json: serde_json::Value = parse(text)?;
    let long_integers = find_long_integers(text);
    if long_integers.is_empty() {
        return Ok(Serde(json).into());
    }
    let mark = Uuid::new_v4().to_string();
    let (mut marked, mut copied) = (String::new(), 0);
    for (start, end) in long_integers {
        marked.extend([&text[copied..start], "\"", &mark, &text[start..end], "\""]);
        copied = end;
    }
    marked += &text[copied..];
    Ok(restore_integers(parse(&marked)?, &mark))
}

/// Returns where the long integers of valid JSON start and end.
fn find_long_integers(json: &str) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    let (mut start, mut is_in_string, mut is_escaped) = (0, false, false);
    for (at, byte) in json.bytes().chain(*b" ").enumerate() {
        if is_in_string || !(byte.is_ascii_digit() || b"-+.eE".contains(&byte)) {
            if at - start >= LONG_INTEGER && !json[start..at].contains(['.', 'e', 'E']) {
                found.push((start, at));
            }
            start = at + 1;
        }
        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
    }
    found
}

fn restore_integers(json: serde_json::Value, mark: &str) -> Value {
    match json {
        serde_json::Value::Array(items) => items.into_iter().map(|item| restore_integers(item, mark)).collect(),
        serde_json::Value::Object(fields) => {
            Value::from_pairs(fields.into_iter().map(|(name, value)| (name, restore_integers(value, mark))))
        }
        serde_json::Value::String(ref text) if let Some(digits) = text.strip_prefix(mark) => {
            let exact = digits.parse::<i128>().map(Value::from).or_else(|_| digits.parse::<u128>().map(Value::from));
            // An invalid value fails only a template that uses it.
            exact.unwrap_or_else(|_| invalid("an integer of the JSON has more than 128 bits").into())
        }
        other => Serde(other).into(),
    }
}
