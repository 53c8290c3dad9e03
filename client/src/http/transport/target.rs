//! Paths and queries. All special characters are escaped, so that proxies do not change them.

use std::fmt::{Display, Write};

use percent_encoding::{percent_encode, utf8_percent_encode};

use crate::api::key::ESCAPED;

/// Builds a path with a query.
#[derive(Debug)]
pub(crate) struct Target {
    text: String,
    separator: char,
}

impl Target {
    pub(crate) fn new(path: impl Into<String>) -> Self {
        Self { text: path.into(), separator: '?' }
    }

    /// Appends a percent-encoded path segment.
    pub(crate) fn segment(mut self, segment: &str) -> Self {
        let _ = write!(self.text, "/{}", utf8_percent_encode(segment, ESCAPED));
        self
    }

    /// Appends a percent-encoded query parameter.
    pub(crate) fn query(self, name: &str, value: impl Display) -> Self {
        self.query_bytes(name, Some(value.to_string()))
    }

    /// Appends a query parameter whose value is arbitrary bytes, unless `value` is `None`.
    pub(crate) fn query_bytes(mut self, name: &str, value: Option<impl AsRef<[u8]>>) -> Self {
        if let Some(value) = value {
            let _ = write!(self.text, "{}{name}={}", self.separator, percent_encode(value.as_ref(), ESCAPED));
            self.separator = '&';
        }
        self
    }

    /// Appends a query parameter, unless `value` is `None`.
    pub(crate) fn query_if(self, name: &str, value: Option<impl Display>) -> Self {
        self.query_bytes(name, value.map(|value| value.to_string()))
    }

    pub(crate) fn into_string(self) -> String {
        self.text
    }
}

/// Appends a query parameter to `target`, which may already have a query. The value is not escaped.
pub(crate) fn add_query(target: &mut String, name: &str, value: impl Display) {
    let separator = if target.contains('?') { '&' } else { '?' };
    // Writing to a string does not fail.
    let _ = write!(target, "{separator}{name}={value}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_are_escaped() {
        let target = Target::new("/a").segment("b/c?d").query("x", "1&2+3").query_if("y", None::<u64>).query("z", "ä");
        assert_eq!(target.into_string(), "/a/b%2Fc%3Fd?x=1%262%2B3&z=%C3%A4");
    }
}
