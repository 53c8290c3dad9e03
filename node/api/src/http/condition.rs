//! `If-Match` and `If-None-Match` (RFC 9110, section 13.1), as conditions on a key's modify revision.
//!
//! Our entity tags are `"<revision>"`. A proxy that compresses a response changes its tag, for example to `W/"5"`, and
//! clients send that back. It still identifies revision 5, so `If-Match` accepts it, although the RFC says that weak
//! tags never match there. A tag without a revision matches nothing, and `"0"` matches an absent key. A header that is not a list of tags is rejected.

use actix_web::http::header::{HeaderMap, IF_MATCH, IF_NONE_MATCH};
use muster_api::header::tag_revision;
use muster_store::model::Condition;

use super::error::ApiError;

/// The maximum number of entity tags in one header. A write's tags are stored in the Raft log, so their number must be
/// bounded.
const MAX_TAGS: usize = 64;

/// The parsed value of an `If-Match` or `If-None-Match` header.
#[derive(Debug, PartialEq, Eq)]
enum Tags {
    Any,
    Revisions(Vec<u64>),
}

/// Parses the condition of a write.
pub(super) fn parse_write_precondition(headers: &HeaderMap) -> Result<Condition, ApiError> {
    match (parse_etag_header(headers, "If-Match")?, parse_etag_header(headers, "If-None-Match")?) {
        (None, None) => Ok(Condition::Always),
        (Some(Tags::Any), None) => Ok(Condition::Exists),
        (Some(Tags::Revisions(revisions)), None) => Ok(Condition::ModifiedAt(revisions)),
        (None, Some(Tags::Any)) => Ok(Condition::Absent),
        (None, Some(Tags::Revisions(revisions))) => Ok(Condition::NotModifiedAt(revisions)),
        (Some(_), Some(_)) => Err(ApiError::bad_request("If-Match and If-None-Match cannot be combined in a write")),
    }
}

/// The result of evaluating `If-Match` and `If-None-Match` for a read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PreconditionResult {
    /// The conditions hold, so send the value.
    Passed,
    /// 304: the client already has this value.
    NotModified,
    /// 412: `If-Match` does not hold.
    Failed,
}

/// The conditions of a read, parsed before the read begins.
#[derive(Debug)]
pub(super) struct ReadPreconditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// Parses the conditions of a read.
pub(super) fn parse_read_preconditions(headers: &HeaderMap) -> Result<ReadPreconditions, ApiError> {
    Ok(ReadPreconditions {
        if_match: parse_etag_header(headers, "If-Match")?,
        if_none_match: parse_etag_header(headers, "If-None-Match")?,
    })
}

impl ReadPreconditions {
    /// Whether the client's copy of the key is up to date. `current` is the key's modify revision, or `None` if the key
    /// is absent. A client that sent no `If-None-Match` is assumed to believe that the key is absent.
    pub(super) fn matches_client_copy(&self, current: Option<u64>) -> bool {
        match self.if_none_match {
            Some(_) => self.evaluate(current) == PreconditionResult::NotModified,
            None => current.is_none(),
        }
    }

    /// The highest revision in `If-None-Match`, or 0.
    pub(super) fn newest_client_revision(&self) -> u64 {
        match &self.if_none_match {
            Some(Tags::Revisions(revisions)) => revisions.iter().copied().max().unwrap_or(0),
            Some(Tags::Any) | None => 0,
        }
    }

    /// Compares the conditions with a key's modify revision, in the order of RFC 9110, section 13.2.2. The conditions do
    /// not apply to an absent key, whose read fails anyway (section 13.2.1).
    pub(super) fn evaluate(&self, current: Option<u64>) -> PreconditionResult {
        let Some(current) = current else { return PreconditionResult::Passed };
        let listed = |tags: &Tags| match tags {
            Tags::Any => true,
            Tags::Revisions(revisions) => revisions.contains(&current),
        };
        if self.if_match.as_ref().is_some_and(|tags| !listed(tags)) {
            return PreconditionResult::Failed;
        }
        if self.if_none_match.as_ref().is_some_and(listed) {
            PreconditionResult::NotModified
        } else {
            PreconditionResult::Passed
        }
    }
}

fn parse_etag_header(headers: &HeaderMap, name: &'static str) -> Result<Option<Tags>, ApiError> {
    let header = if name == "If-Match" { IF_MATCH } else { IF_NONE_MATCH };
    if !headers.contains_key(&header) {
        return Ok(None);
    }
    let malformed = || {
        ApiError::bad_request(format!(
            "{name} is malformed; write * or quoted revisions, such as \"5\" or \"5\", \"7\""
        ))
    };
    let mut revisions = Vec::new();
    let mut any = false;
    let mut seen = 0;
    // HTTP allows a header to be repeated, so combine the tags from all occurrences.
    for line in headers.get_all(&header) {
        let mut rest = line.as_bytes().trim_ascii();
        if rest == b"*" {
            any = true;
            continue;
        }
        while !rest.is_empty() {
            if let Some(after) = rest.strip_prefix(b",") {
                rest = after.trim_ascii_start();
                continue;
            }
            let (tag, after) = split_first_etag(rest).ok_or_else(malformed)?;
            seen += 1;
            if seen > MAX_TAGS {
                return Err(ApiError::bad_request(format!("{name} has more than {MAX_TAGS} tags")));
            }
            revisions.extend(tag_revision(tag));
            rest = after.trim_ascii_start();
            if !rest.is_empty() && !rest.starts_with(b",") {
                return Err(malformed());
            }
        }
    }
    match (any, seen) {
        (true, 0) => Ok(Some(Tags::Any)),
        (false, 1..) => Ok(Some(Tags::Revisions(revisions))),
        _ => Err(malformed()),
    }
}

/// Parses one `[W/]"..."` tag, and returns it with the remaining text.
fn split_first_etag(text: &[u8]) -> Option<(&str, &[u8])> {
    let quoted = text.strip_prefix(b"W/").unwrap_or(text).strip_prefix(b"\"")?;
    let end = quoted.iter().position(|&byte| byte == b'"')?;
    let etagc = |byte: &u8| matches!(byte, 0x21 | 0x23..=0x7e | 0x80..=0xff);
    if !quoted[..end].iter().all(etagc) {
        return None;
    }
    let after = &quoted[end + 1..];
    // A tag that is not UTF-8 is valid HTTP but cannot contain a revision, so return it as an empty string.
    Some((std::str::from_utf8(&text[..text.len() - after.len()]).unwrap_or_default(), after))
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::HeaderValue;

    use super::*;

    fn if_match(lines: &[&str]) -> Result<Condition, ApiError> {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(IF_MATCH, HeaderValue::from_str(line).unwrap());
        }
        parse_write_precondition(&headers)
    }

    #[test]
    fn lists_stars_changed_and_foreign_tags() {
        assert_eq!(if_match(&["*"]).unwrap(), Condition::Exists);
        assert_eq!(if_match(&["\"5\""]).unwrap(), Condition::ModifiedAt(vec![5]));
        assert_eq!(if_match(&[" \"5\" ,, \"7\","]).unwrap(), Condition::ModifiedAt(vec![5, 7]));
        assert_eq!(if_match(&["\"5\"", "\"7\""]).unwrap(), Condition::ModifiedAt(vec![5, 7]));
        assert_eq!(if_match(&["W/\"5\", \"7-gzip\""]).unwrap(), Condition::ModifiedAt(vec![5, 7]));
        for foreign in ["\"abc\"", "\"05\"", "\"+5\"", "\"\"", "\"18446744073709551616\"", "\"a,b\""] {
            assert_eq!(if_match(&[foreign]).unwrap(), Condition::ModifiedAt(vec![]), "{foreign}");
        }
    }

    #[test]
    fn a_malformed_list_of_tags_is_refused() {
        for bad in ["", ",", "5", "\"5", "5\"", "\"5\" \"7\"", "*, \"5\"", "w/\"5\"", "\"a b\"", "**"] {
            assert!(if_match(&[bad]).is_err(), "{bad}");
        }
        assert!(if_match(&["*", "\"5\""]).is_err());
        assert!(if_match(&[&"\"5\",".repeat(65)]).is_err());
        let mut both = HeaderMap::new();
        both.insert(IF_MATCH, HeaderValue::from_static("*"));
        both.insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
        assert!(parse_write_precondition(&both).is_err());
    }

    #[test]
    fn reads_are_judged_in_the_order_of_the_rfc() {
        let check = |header, value: &'static str, current| {
            let mut headers = HeaderMap::new();
            headers.insert(header, HeaderValue::from_static(value));
            parse_read_preconditions(&headers).unwrap().evaluate(current)
        };
        assert_eq!(check(IF_NONE_MATCH, "\"5\"", Some(5)), PreconditionResult::NotModified);
        assert_eq!(check(IF_NONE_MATCH, "W/\"5\"", Some(5)), PreconditionResult::NotModified);
        assert_eq!(check(IF_NONE_MATCH, "*", Some(5)), PreconditionResult::NotModified);
        assert_eq!(check(IF_NONE_MATCH, "\"4\"", Some(5)), PreconditionResult::Passed);
        assert_eq!(check(IF_NONE_MATCH, "*", None), PreconditionResult::Passed);
        assert_eq!(check(IF_MATCH, "\"5\"", Some(5)), PreconditionResult::Passed);
        assert_eq!(check(IF_MATCH, "W/\"5\"", Some(5)), PreconditionResult::Passed);
        assert_eq!(check(IF_MATCH, "\"4\"", Some(5)), PreconditionResult::Failed);
        assert_eq!(check(IF_MATCH, "*", None), PreconditionResult::Passed);
    }
}
