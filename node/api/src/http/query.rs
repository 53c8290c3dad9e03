//! Query string parsing. Unknown parameters are rejected, so that a typo does not silently select the default.

use std::borrow::Cow;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use actix_web::HttpRequest;
use muster_api::Key;
use muster_api::key::MAX_STORED_KEY;
use muster_api::kv::{Consistency, DEFAULT_PAGE, MAX_PAGE};
use muster_api::quantity::Span;
use muster_api::time::Time;
use muster_api::versions::{InvalidMessage, check_message};
use muster_store::model::Freshness;
use percent_encoding::percent_decode;
use smallvec::SmallVec;

use super::error::ApiError;

/// The timeout for a request without a `timeout` parameter. It is long enough to outlast an election.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest timeout that a client may ask for. Proxies and clients may close a connection that is silent for longer.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of query parameters, far more than any call accepts. A limit is needed because the check for
/// duplicates takes quadratic time.
const MAX_PARAMETERS: usize = 32;

/// Names and values. The usual queries need no allocation.
type Parameters<'a> = SmallVec<(Cow<'a, str>, Cow<'a, [u8]>), 2>;

/// The query parameters that a handler has not consumed yet.
#[derive(Debug, Default)]
pub(super) struct Query<'a> {
    remaining: Parameters<'a>,
    /// The names that the handler has asked for, in case a parameter turns out to be unknown.
    known: SmallVec<&'static str, 8>,
}

impl<'a> Query<'a> {
    /// Splits and decodes a query string. A `+` is a space. A repeated parameter is refused, because its meaning is
    /// unclear.
    pub(super) fn parse(raw: &'a str) -> Result<Self, ApiError> {
        let mut left = Parameters::new();
        for pair in raw.split('&').filter(|pair| !pair.is_empty()) {
            if left.len() == MAX_PARAMETERS {
                return Err(ApiError::bad_request(format!("the query has more than {MAX_PARAMETERS} parameters")));
            }
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode_utf8_lossy(decode_query_component(name)?);
            if left.iter().any(|(known, _)| *known == name) {
                return Err(ApiError::bad_request(format!(
                    "the query parameter `{}` is given twice",
                    truncate_for_error(&name)
                )));
            }
            left.push((name, decode_query_component(value)?));
        }
        Ok(Self { remaining: left, known: SmallVec::new() })
    }

    /// Returns whether this query has every parameter of `other`, with the same value.
    pub(super) fn includes(&self, other: &Self) -> bool {
        other.remaining.iter().all(|parameter| self.remaining.contains(parameter))
    }

    /// Returns whether the parameter `name` is there, and has not been taken yet.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.remaining.iter().any(|(given, _)| given == name)
    }

    fn take_bytes(&mut self, name: &'static str) -> Option<Cow<'a, [u8]>> {
        if !self.remaining.is_empty() {
            self.known.push(name);
        }
        let at = self.remaining.iter().position(|(known, _)| known == name)?;
        Some(self.remaining.swap_remove(at).1)
    }

    /// Removes the parameter `name` and returns it as text. Invalid UTF-8 becomes U+FFFD, which the caller's parser
    /// then rejects.
    pub(super) fn take_text(&mut self, name: &'static str) -> Option<Cow<'a, str>> {
        self.take_bytes(name).map(decode_utf8_lossy)
    }

    /// Removes the parameter `name` and parses it as a key, prefix or range bound, which may be empty.
    pub(super) fn take_key(&mut self, name: &'static str) -> Result<Option<Key>, ApiError> {
        self.take_bytes(name).map(|bytes| validate_key_bound(name, bytes.into_owned().into())).transpose()
    }

    /// Like [`Self::take_key`], for the ring, whose keys are UTF-8.
    pub(super) fn take_ring_key(&mut self, name: &'static str) -> Result<Option<String>, ApiError> {
        self.take_key(name)?.map(|key| Ok(key.to_str()?.to_owned())).transpose()
    }

    /// Removes the parameter `name` and parses it as `true` or `false`. A missing parameter means `false`.
    pub(super) fn take_bool(&mut self, name: &'static str) -> Result<bool, ApiError> {
        match self.take_text(name).as_deref() {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(other) => Err(invalid_parameter(name, other, "expected true or false")),
        }
    }

    /// Removes the parameter `name` and parses it as a node id.
    pub(super) fn take_node_id(&mut self, name: &'static str) -> Result<Option<uuid::Uuid>, ApiError> {
        self.take_text(name)
            .map(|text| text.parse().map_err(|_| invalid_parameter(name, &text, "expected a member id")))
            .transpose()
    }

    /// Removes the parameter `name` and parses it as an unsigned integer.
    pub(super) fn take_number(&mut self, name: &'static str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.take_text(name) else { return Ok(None) };
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        match text.parse() {
            Ok(number) if digits => Ok(Some(number)),
            _ => Err(invalid_parameter(name, &text, "expected a whole number")),
        }
    }

    /// Removes the parameter `name` and parses it as a signed 64-bit integer.
    pub(super) fn take_signed_number(&mut self, name: &'static str) -> Result<Option<i64>, ApiError> {
        let Some(text) = self.take_text(name) else { return Ok(None) };
        // An unescaped plus sign arrives as a space.
        let number = text.trim_start().parse::<i64>();
        number.map(Some).map_err(|_| invalid_parameter(name, &text, "expected a signed 64-bit integer"))
    }

    /// Removes the `limit` parameter and returns it as a validated page size, or the default page size.
    pub(super) fn take_page_limit(&mut self) -> Result<usize, ApiError> {
        validate_page_limit(self.take_number("limit")?)
    }

    /// Removes the `depth` parameter and parses it as a number of directory levels from 1 to `max`.
    pub(super) fn take_depth(&mut self, max: usize) -> Result<Option<usize>, ApiError> {
        match self.take_number("depth")? {
            Some(depth) if !(1..=max as u64).contains(&depth) => {
                Err(invalid_parameter("depth", &depth.to_string(), &format!("it must be 1 to {max}")))
            }
            depth => Ok(depth.map(|depth| depth as usize)),
        }
    }

    /// Removes the parameter `name` and parses it as a duration, such as `200ms`.
    pub(super) fn take_duration(&mut self, name: &'static str) -> Result<Option<Duration>, ApiError> {
        let Some(text) = self.take_text(name) else { return Ok(None) };
        match Span::from_str(&text) {
            Ok(span) => Ok(Some(span.0)),
            Err(_) => {
                Err(invalid_parameter(name, &text, "expected a number and ms, s, m, h or d, such as 200ms or 1h30m"))
            }
        }
    }

    /// Removes the `message` parameter of a write. An empty message counts as none.
    pub(super) fn take_message(&mut self) -> Result<Option<Arc<str>>, ApiError> {
        let Some(bytes) = self.take_bytes("message").filter(|bytes| !bytes.is_empty()) else { return Ok(None) };
        match str::from_utf8(&bytes).ok().filter(|text| check_message(text).is_ok()) {
            Some(text) => Ok(Some(text.into())),
            None => Err(ApiError::bad_request(InvalidMessage.to_string())),
        }
    }

    /// Removes the parameter `name` and parses it as an age or a timestamp.
    pub(super) fn take_time(&mut self, name: &'static str) -> Result<Option<Time>, ApiError> {
        let parse = |text: Cow<'_, str>| {
            // An unescaped `+01:00` arrives as ` 01:00`.
            let with_plus = match text.rsplit_once(' ') {
                Some((time, offset)) if time.contains(':') && offset.contains(':') => format!("{time}+{offset}"),
                _ => String::new(),
            };
            let time = Time::from_str(&text).or_else(|why| Time::from_str(&with_plus).map_err(|_| why));
            time.map_err(|why| invalid_parameter(name, &text, &why.to_string()))
        };
        self.take_text(name).map(parse).transpose()
    }

    /// Removes and parses the `revision` and `time` parameters, which are mutually exclusive.
    pub(super) fn take_revision_or_time(&mut self) -> Result<(Option<u64>, Option<Time>), ApiError> {
        match (self.take_number("revision")?, self.take_time("time")?) {
            (Some(_), Some(_)) => Err(ApiError::bad_request("`time` cannot be combined with `revision`")),
            either => Ok(either),
        }
    }

    /// Removes and parses the `timeout` parameter, or returns the default timeout.
    pub(super) fn take_timeout(&mut self) -> Result<Duration, ApiError> {
        Ok(self.take_wait_duration("timeout")?.unwrap_or(DEFAULT_TIMEOUT))
    }

    /// Removes the parameter `name` and parses it as a duration of at most [`MAX_TIMEOUT`].
    pub(super) fn take_wait_duration(&mut self, name: &'static str) -> Result<Option<Duration>, ApiError> {
        self.take_duration(name)?.map(|wanted| validate_wait_duration(name, wanted)).transpose()
    }

    /// Returns a request's `timeout` parameter, for use before the handler runs. An invalid query gives the default
    /// timeout, and the handler reports the error later.
    pub(super) fn peek_timeout(request: &'a HttpRequest) -> Duration {
        Self::parse(request.query_string()).and_then(|mut query| query.take_timeout()).unwrap_or(DEFAULT_TIMEOUT)
    }

    /// Checks that a request has no query parameters.
    pub(super) fn require_empty(request: &'a HttpRequest) -> Result<(), ApiError> {
        Self::parse(request.query_string())?.reject_unknown_parameters()
    }

    /// Parses a query whose only allowed parameter is `timeout`.
    pub(super) fn parse_timeout_only(request: &'a HttpRequest) -> Result<Duration, ApiError> {
        let mut query = Self::parse(request.query_string())?;
        let timeout = query.take_timeout()?;
        query.reject_unknown_parameters()?;
        Ok(timeout)
    }

    /// Removes and parses `consistency`, `max_staleness` and `min_revision`, which say how fresh a read must be. Without
    /// `consistency`, a request that has one of the others is local, and any other request gets `default`.
    pub(super) fn take_freshness(&mut self, default: Consistency) -> Result<Freshness, ApiError> {
        let given = self.take_text("consistency");
        let given = given.map(|text| text.parse().map_err(|why| invalid_parameter("consistency", &text, why)));
        let (max_staleness, min_revision) = (self.take_duration("max_staleness")?, self.take_number("min_revision")?);
        let default = if max_staleness.is_some() || min_revision.is_some() { Consistency::Local } else { default };
        let linearizable = given.transpose()?.unwrap_or(default) == Consistency::Linearizable;
        Ok(Freshness { linearizable, max_staleness, min_revision })
    }

    /// Like [`Self::take_freshness`], for a read of `/kv`. A read at a given `revision` has the same result on every node, so it
    /// needs no quorum.
    pub(super) fn take_read_freshness(&mut self, revision: Option<u64>) -> Result<Freshness, ApiError> {
        self.take_freshness(if revision.is_some() { Consistency::Local } else { Consistency::Linearizable })
    }

    /// Fails if any parameter is left that the handler has not consumed.
    pub(super) fn reject_unknown_parameters(self) -> Result<(), ApiError> {
        let Some((name, _)) = self.remaining.first() else { return Ok(()) };
        let known = if self.known.is_empty() { "no parameters".to_owned() } else { self.known.join(", ") };
        let name = truncate_for_error(name);
        Err(ApiError::bad_request(format!("unknown query parameter `{name}`; this call takes {known}")))
    }
}

/// Validates the `limit` of a listing and returns it, or the default page size if there is none.
pub(super) fn validate_page_limit(limit: Option<u64>) -> Result<usize, ApiError> {
    match limit {
        None => Ok(DEFAULT_PAGE),
        Some(limit) if (1..=MAX_PAGE as u64).contains(&limit) => Ok(limit as usize),
        Some(limit) => Err(ApiError::bad_request(format!("invalid `limit` {limit}: it must be 1 to {MAX_PAGE}"))),
    }
}

/// Checks that `wanted`, the value of the parameter `name`, does not exceed [`MAX_TIMEOUT`].
pub(super) fn validate_wait_duration(name: &str, wanted: Duration) -> Result<Duration, ApiError> {
    if wanted > MAX_TIMEOUT {
        return Err(ApiError::bad_request(format!("invalid `{name}` {}: the maximum is 1m", Span(wanted))));
    }
    Ok(wanted)
}

/// Checks that `key`, a prefix or range bound given as the parameter `name`, is not too long.
pub(super) fn validate_key_bound(name: &str, key: Key) -> Result<Key, ApiError> {
    match key.as_bytes().len() {
        // A bound may come from a key that etcd's API has written, with a zero byte for "after this key".
        length if length <= MAX_STORED_KEY + 1 => Ok(key),
        long => {
            Err(ApiError::bad_request(format!("`{name}` is too long: {long} bytes, but the limit is {MAX_STORED_KEY}")))
        }
    }
}

/// Returns the error for an invalid parameter value.
pub(super) fn invalid_parameter(name: &str, value: &str, hint: &str) -> ApiError {
    ApiError::bad_request(format!("invalid value `{}` for query parameter `{name}`: {hint}", truncate_for_error(value)))
}

/// Truncates a client's text for use in an error message.
fn truncate_for_error(text: &str) -> String {
    text.chars().take(64).collect()
}

fn decode_utf8_lossy(bytes: Cow<'_, [u8]>) -> Cow<'_, str> {
    match bytes {
        Cow::Borrowed(bytes) => String::from_utf8_lossy(bytes),
        Cow::Owned(bytes) => String::from_utf8_lossy(&bytes).into_owned().into(),
    }
}

fn decode_query_component(raw: &str) -> Result<Cow<'_, [u8]>, ApiError> {
    let bytes = raw.as_bytes();
    let whole = |at: usize| bytes.get(at + 1..at + 3).is_some_and(|two| two.iter().all(u8::is_ascii_hexdigit));
    if (0..bytes.len()).any(|at| bytes[at] == b'%' && !whole(at)) {
        let message = "the query has a `%` without two hexadecimal digits after it; write a percent sign as %25";
        return Err(ApiError::bad_request(message));
    }
    if raw.contains('+') {
        Ok(percent_decode(raw.replace('+', " ").as_bytes()).collect())
    } else {
        Ok(percent_decode(bytes).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal<T>(result: Result<T, ApiError>) -> String {
        match result {
            Ok(_) => panic!("was accepted"),
            Err(error) => format!("{error:?}"),
        }
    }

    #[test]
    fn a_plus_is_a_space_and_an_escaped_plus_a_plus() {
        let mut query = Query::parse("prefix=a+b%2Bc%20d&&").unwrap();
        assert_eq!(query.take_text("prefix").unwrap(), "a b+c d");
        query.reject_unknown_parameters().unwrap();
    }

    #[test]
    fn unknown_repeated_and_invalid_parameters_are_named() {
        assert!(refusal(Query::parse("limt=3").unwrap().reject_unknown_parameters()).contains("limt"));
        assert!(refusal(Query::parse("limit=3&limit=4")).contains("`limit` is given twice"));
        assert!(refusal(Query::parse("a=%2")).contains("%25"));
        assert!(refusal(Query::parse("a=%ff").unwrap().take_ring_key("a")).contains("UTF-8"));
        assert!(refusal(Query::parse("n=-1").unwrap().take_number("n")).contains("whole number"));
        assert!(refusal(Query::parse("n=%2B1").unwrap().take_number("n")).contains("whole number"));
        assert!(refusal(Query::parse("n").unwrap().take_number("n")).contains("whole number"));
        assert!(refusal(Query::parse("f=yes").unwrap().take_bool("f")).contains("true or false"));
        assert!(refusal(Query::parse("timeout=61s").unwrap().take_timeout()).contains("1m"));
        assert!(
            refusal(Query::parse("consistency=strong").unwrap().take_read_freshness(None)).contains("linearizable")
        );
    }

    #[test]
    fn a_read_is_linearizable_unless_it_says_how_stale_it_may_be() {
        for (query, is_linearizable) in [
            ("", true),
            ("consistency=local", false),
            ("min_revision=3", false),
            ("max_staleness=1s", false),
            ("consistency=linearizable&min_revision=3", true),
        ] {
            let freshness = Query::parse(query).unwrap().take_read_freshness(None).unwrap();
            assert_eq!(freshness.linearizable, is_linearizable, "{query}");
        }
        assert_eq!(Query::parse("").unwrap().take_timeout().unwrap(), Duration::from_secs(5));
    }

    #[test]
    fn the_number_of_parameters_is_limited() {
        let query = |count: usize| String::from_iter((0..count).map(|name| format!("{name}&")));
        assert!(Query::parse(&query(MAX_PARAMETERS)).is_ok());
        assert!(refusal(Query::parse(&query(MAX_PARAMETERS + 1))).contains("more than 32 parameters"));
    }

    #[test]
    fn the_plus_sign_of_an_offset_needs_no_escape() {
        let time = |query| Query::parse(query).unwrap().take_time("time").map(|time| time.unwrap().to_string()).ok();
        assert_eq!(time("time=2027-01-05T15:51:54+01:00").unwrap(), "2027-01-05T14:51:54Z");
        assert_eq!(time("time=2027-01-05+15:51"), None);
    }
}
