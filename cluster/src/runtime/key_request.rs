//! Lists or changes the keys of all members.
//!
//! ```text
//!   client --request (kind 2)--> any member --the same request--> every other live member
//!          <--reports of all members--      <--its report--
//! ```
//!
//! Requests need an encrypted stream, so only a client with a valid key can send them. They cannot be replayed.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;
use uuid::Uuid;

use super::dial::{Dialler, OpenError};
use super::keys::SharedKeyring;
use super::options::Limits;
use super::stream::PeerStream;
use crate::keyring::{Change, Entry, EntryName, KEY_LEN, Key, KeyName, Keyring, MAX_KEYS};
use crate::swim::wire::{ClusterHash, StreamKind};
use crate::world;

/// How long a member may take to save its keys and respond.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of members to which a key request is forwarded concurrently.
const AT_ONCE: usize = 32;
/// The maximum size of a response in bytes, enough for 16,384 members with several keys each.
const MAX_RESPONSE: usize = 4 << 20;
/// The maximum length of the error message in a member's report. Longer messages are truncated.
const MAX_REASON: usize = 256;

const REQUEST: usize = 4 + KEY_LEN;
const LIST: u8 = 0;
const ADD: u8 = 1;
const USE: u8 = 2;
const REMOVE: u8 = 3;
const PLAIN: u8 = 0;
const KEY: u8 = 1;

/// A request to all members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyRequest {
    /// List the names of the keys.
    List,
    /// Change the keyring.
    Change(Change),
}

/// The response of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyReport {
    /// The names of the entries in the member's keyring, in order. Empty if the member did not respond.
    pub member: Uuid,
    /// The names in its keyring, in order. Empty if the member did not respond.
    pub ring: Vec<EntryName>,
    /// Why the request failed on this member, if it did.
    pub failure: Option<String>,
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The keyring contains no key.
    #[error("key requests must be encrypted, but the keyring has no key")]
    NoKey,
    /// No stream could be opened, whichever key was used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The connection was lost. The keys may have changed.
    #[error("the response was lost ({0}), so the keys may have changed; list them to find out")]
    Lost(#[from] io::Error),
}

/// Sends a request to the member at this address, which forwards it to all live members. Tries the keys one after
/// another.
///
/// # Errors
/// If the contacted member did not respond.
pub async fn ask(
    address: SocketAddr,
    cluster: &str,
    keys: &Keyring,
    request: &KeyRequest,
    at_most: Duration,
) -> Result<Vec<KeyReport>, AskError> {
    let dialler = Dialler {
        cluster: ClusterHash::of(cluster),
        me: world::uuid(),
        handshake_timeout: Limits::default().handshake_timeout,
        keys: Arc::new(SharedKeyring::new(keys.clone(), None)),
        counters: Arc::default(),
    };
    let mut failed = AskError::NoKey;
    for key in keys.keys() {
        match dialler.open_with_key(address, None, StreamKind::Keys, Some(key.clone())).await {
            Ok(stream) => {
                let asked = timeout(at_most, send_key_request(stream, request, true)).await;
                return Ok(asked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?);
            }
            // The member may have another key.
            Err(error @ (OpenError::Closed { .. } | OpenError::NotAMember { .. })) => failed = error.into(),
            Err(error) => return Err(error.into()),
        }
    }
    Err(failed)
}

/// Sends a request and reads the reports. With `forward`, the member forwards the request to all others.
async fn send_key_request(mut stream: PeerStream, request: &KeyRequest, forward: bool) -> io::Result<Vec<KeyReport>> {
    stream.write_all(encode_request(request, forward).as_slice()).await?;
    let length = stream.read_u32_le().await? as usize;
    if length > MAX_RESPONSE {
        return Err(malformed_error());
    }
    let mut bytes = Vec::new();
    (&mut stream).take(length as u64).read_to_end(&mut bytes).await?;
    if bytes.len() != length {
        return Err(malformed_error());
    }
    decode_reports(&bytes).ok_or_else(malformed_error)
}

/// Serves key management requests.
#[derive(Debug, Clone)]
pub(super) struct KeyService {
    pub(super) dialler: Dialler,
    pub(super) view: tokio::sync::watch::Receiver<Arc<super::View>>,
}

impl KeyService {
    pub(super) async fn serve(self, mut stream: PeerStream) -> io::Result<()> {
        let mut bytes = zeroize::Zeroizing::new([0; REQUEST]);
        timeout(MEMBER_TIMEOUT, stream.read_exact(&mut *bytes)).await??;
        let (request, forward) = decode_request(&bytes).ok_or_else(malformed_error)?;
        let mut reports = vec![self.execute_locally(&request).await];
        if forward {
            reports.extend(self.forward_to_live_members(&request).await);
        }
        let response = encode_reports(&reports);
        stream.write_u32_le(u32::try_from(response.len()).map_err(io::Error::other)?).await?;
        stream.write_all(&response).await?;
        stream.shutdown().await
    }

    async fn execute_locally(&self, request: &KeyRequest) -> KeyReport {
        let keys = &self.dialler.keys;
        let failure = match request {
            KeyRequest::List => None,
            KeyRequest::Change(change) => match keys.change(change).await {
                Ok(ring) => {
                    let names: Vec<String> = ring.entries().iter().map(|entry| entry.name().to_string()).collect();
                    log::info!("the keys are now {}; the first one encrypts", names.join(", "));
                    None
                }
                Err(error) => Some(error.to_string()),
            },
        };
        let ring = keys.ring().entries().iter().map(Entry::name).collect();
        KeyReport { member: self.dialler.me, ring, failure }
    }

    async fn forward_to_live_members(&self, request: &KeyRequest) -> Vec<KeyReport> {
        let view = self.view.borrow().clone();
        let mut others = view.live().filter(|member| member.id != view.local).map(|member| (member.id, member.address));
        let mut asking = JoinSet::new();
        let mut reports = Vec::new();
        loop {
            while asking.len() < AT_ONCE
                && let Some((member, address)) = others.next()
            {
                let this = self.clone();
                let request = request.clone();
                asking.spawn(async move {
                    let failure = match timeout(MEMBER_TIMEOUT, this.send_to_member(member, address, &request)).await {
                        Ok(Ok(report)) => return report,
                        Ok(Err(failure)) => failure,
                        Err(_) => "it did not respond in time".to_owned(),
                    };
                    KeyReport { member, ring: Vec::new(), failure: Some(failure) }
                });
            }
            match asking.join_next().await {
                Some(Ok(report)) => reports.push(report),
                Some(Err(_)) => {}
                None => break,
            }
        }
        reports.sort_by_key(|report| report.member);
        reports
    }

    async fn send_to_member(
        &self,
        member: Uuid,
        address: SocketAddr,
        request: &KeyRequest,
    ) -> Result<KeyReport, String> {
        let mut failed = "this member has no key".to_owned();
        // Try every key, because during a key rotation the other member may not have all of ours.
        for key in self.dialler.keys.ring().keys() {
            let kind = StreamKind::Keys;
            match self.dialler.open_with_key(address, Some(member), kind, Some(key.clone())).await {
                Ok(stream) => {
                    let reports = send_key_request(stream, request, false).await.map_err(|error| error.to_string())?;
                    return reports.into_iter().next().ok_or_else(|| malformed_error().to_string());
                }
                Err(error) => failed = error.to_string(),
            }
        }
        Err(failed)
    }
}

fn malformed_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed")
}

fn encode_request(request: &KeyRequest, forward: bool) -> zeroize::Zeroizing<[u8; REQUEST]> {
    let mut out = zeroize::Zeroizing::new([0; REQUEST]);
    out[1] = u8::from(forward);
    let mut name = |name: EntryName| match name {
        EntryName::Plain => PLAIN,
        EntryName::Key(name) => {
            out[4..4 + KeyName::LEN].copy_from_slice(&name.0);
            KEY
        }
    };
    (out[0], out[2]) = match request {
        KeyRequest::List => (LIST, PLAIN),
        KeyRequest::Change(Change::Add(Entry::Plain)) => (ADD, PLAIN),
        KeyRequest::Change(Change::Add(Entry::Key(key))) => {
            out[4..].copy_from_slice(key.secret());
            (ADD, KEY)
        }
        KeyRequest::Change(Change::Use(entry)) => (USE, name(*entry)),
        KeyRequest::Change(Change::Remove(entry)) => (REMOVE, name(*entry)),
    };
    out
}

fn decode_request(bytes: &[u8; REQUEST]) -> Option<(KeyRequest, bool)> {
    let [operation, forward @ 0..=1, tag @ 0..=1, 0, rest @ ..] = bytes else { return None };
    let mut name = [0; KeyName::LEN];
    name.copy_from_slice(&rest[..KeyName::LEN]);
    let plain = *tag == PLAIN;
    let name = if plain { EntryName::Plain } else { EntryName::Key(KeyName(name)) };
    let request = match *operation {
        LIST => KeyRequest::List,
        ADD if plain => KeyRequest::Change(Change::Add(Entry::Plain)),
        ADD => KeyRequest::Change(Change::Add(Entry::Key(Key::new(*rest)))),
        USE => KeyRequest::Change(Change::Use(name)),
        REMOVE => KeyRequest::Change(Change::Remove(name)),
        _ => return None,
    };
    Some((request, *forward == 1))
}

fn encode_reports(reports: &[KeyReport]) -> Vec<u8> {
    let mut out = Vec::new();
    for report in reports {
        out.extend_from_slice(report.member.as_bytes());
        out.push(u8::try_from(report.ring.len()).unwrap_or(u8::MAX));
        for entry in report.ring.iter().take(usize::from(u8::MAX)) {
            match entry {
                EntryName::Plain => out.extend_from_slice(&[PLAIN; 1 + KeyName::LEN]),
                EntryName::Key(name) => {
                    out.push(KEY);
                    out.extend_from_slice(&name.0);
                }
            }
        }
        let reason = report.failure.as_deref().unwrap_or_default();
        let reason = &reason[..reason.floor_char_boundary(MAX_REASON)];
        out.extend_from_slice(&(reason.len() as u16).to_le_bytes());
        out.extend_from_slice(reason.as_bytes());
    }
    out
}

fn decode_reports(mut bytes: &[u8]) -> Option<Vec<KeyReport>> {
    let mut reports = Vec::new();
    while !bytes.is_empty() {
        let (member, rest) = bytes.split_first_chunk::<16>()?;
        let (count, mut rest) = rest.split_first()?;
        let mut ring = Vec::new();
        if usize::from(*count) > MAX_KEYS {
            return None;
        }
        for _ in 0..*count {
            let ([tag, name @ ..], behind) = rest.split_first_chunk::<{ 1 + KeyName::LEN }>()?;
            ring.push(if *tag == PLAIN { EntryName::Plain } else { EntryName::Key(KeyName(*name)) });
            rest = behind;
        }
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let (reason, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
        let failure = (!reason.is_empty()).then(|| String::from_utf8_lossy(reason).into_owned());
        reports.push(KeyReport { member: Uuid::from_bytes(*member), ring, failure });
        bytes = rest;
    }
    Some(reports)
}

/// The fuzzers' entry point. A request or report that was decoded does not change when it is encoded again.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(data: &[u8]) {
    if let Some((request, forward)) = data.first_chunk().and_then(decode_request) {
        let again = decode_request(&encode_request(&request, forward));
        assert_eq!(again, Some((request, forward)), "the request has changed");
    }
    if let Some(reports) = decode_reports(data) {
        let again = decode_reports(&encode_reports(&reports)).unwrap_or_default();
        assert_eq!(again.len(), reports.len());
        for (again, report) in again.iter().zip(&reports) {
            assert_eq!((again.member, &again.ring), (report.member, &report.ring));
            let again = again.failure.as_deref();
            let said = report.failure.as_deref();
            assert!(again == said || said.is_some_and(|said| said.starts_with(again.unwrap_or_default())));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn requests_and_reports_round_trip() {
        let key = Key::new([3; KEY_LEN]);
        let name = EntryName::Key(key.name());
        let changes = [
            Change::Add(Entry::Plain),
            Change::Add(Entry::Key(key)),
            Change::Use(name),
            Change::Use(EntryName::Plain),
            Change::Remove(name),
        ];
        for request in changes.map(KeyRequest::Change).into_iter().chain([KeyRequest::List]) {
            for forward in [true, false] {
                assert_eq!(decode_request(&encode_request(&request, forward)), Some((request.clone(), forward)));
            }
        }
        let report = |failure: Option<&str>| KeyReport {
            member: Uuid::from_u128(7),
            ring: vec![name, EntryName::Plain],
            failure: failure.map(str::to_owned),
        };
        let reports = [report(None), report(Some("disk full"))];
        assert_eq!(decode_reports(&encode_reports(&reports)).unwrap(), reports);
        let long = decode_reports(&encode_reports(&[report(Some(&"ü".repeat(500)))])).unwrap();
        assert_eq!(long[0].failure.as_ref().map(String::len), Some(MAX_REASON));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(request in any::<[u8; REQUEST - 4]>(), head: [u8; 4], reports: Vec<u8>) {
            let mut bytes = [0; REQUEST];
            bytes[..4].copy_from_slice(&head);
            bytes[4..].copy_from_slice(&request);
            let _ = decode_request(&bytes);
            let _ = decode_reports(&reports);
        }
    }
}
