//! Paths and queries. All special characters are escaped, so that proxies do not change them.

use std::fmt::{Display, Write};

use percent_encoding::{percent_encode, utf8_percent_encode};

use crate::api::key::ESCAPED;

/// Builds a path with a query.
#[derive(Debug, Clone)]
pub(crate) struct RequestTarget {
    text: String,
    separator: char,
}

impl RequestTarget {
    pub(crate) fn new(path: impl Into<String>) -> Self {
        Self { text: path.into(), separator: '?' }
    }

    /// Appends a percent-encoded path segment.
    pub(crate) fn with_path_segment(mut self, segment: &str) -> Self {
        let _ = write!(self.text, "/{}", utf8_percent_encode(segment, ESCAPED));
        self
    }

    /// Appends a percent-encoded query parameter.
    pub(crate) fn with_query(self, name: &str, value: impl Display) -> Self {
        self.with_query_bytes(name, Some(value.to_string()))
    }

    /// Appends a query parameter whose value is arbitrary bytes, unless `value` is `None`.
    pub(crate) fn with_query_bytes(mut self, name: &str, value: Option<impl AsRef<[u8]>>) -> Self {
        if let Some(value) = value {
            let _ = write!(self.text, "{}{name}={}", self.separator, percent_encode(value.as_ref(), ESCAPED));
            self.separator = '&';
        }
        self
    }

    /// Appends a query parameter, unless `value` is `None`.
    pub(crate) fn with_optional_query(self, name: &str, value: Option<impl Display>) -> Self {
        self.with_query_bytes(name, value.map(|value| value.to_string()))
    }

    pub(crate) fn into_string(self) -> String {
        self.text
    }
}

/// Appends a query parameter to `target`, which may already have a query. The value is not escaped.
pub(crate) fn append_query_param(target: &mut String, name: &str, value: impl Display) {
    let separator = if target.contains('?') { '&' } else { '?' };
    // Writing to a string does not fail.
    let _ = write!(target, "{separator}{name}={value}");
}

/// If the path of `target` has a line break, returns a harmless path of the same call that decoding would change.
pub(super) fn trial_path(target: &str) -> Option<String> {
    let path = target.split('?').next().filter(|path| path.contains("%0A") || path.contains("%0D"))?;
    Some(format!("/{}/%250A", path.split('/').nth(1)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_are_escaped() {
        let target = RequestTarget::new("/a")
            .with_path_segment("b/c?d")
            .with_query("x", "1&2+3")
            .with_optional_query("y", None::<u64>)
            .with_query("z", "ä");
        assert_eq!(target.into_string(), "/a/b%2Fc%3Fd?x=1%262%2B3&z=%C3%A4");
    }
}
