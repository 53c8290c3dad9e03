//! Reads the keys of each kind of file that `muster import` accepts.
//!
//! | source | known by | key | value |
//! |---|---|---|---|
//! | an export, `muster list -o json`, or a person | `text` or `base64` | text | as the field says |
//! | an export of 4.3 or 5.0 | its header, which demands a checksum | text | `value`, in base64 |
//! | `consul kv export` | `flags`, in a list | text | `value`, in base64 |
//! | `etcdctl get -w json` | `mod_revision`, in `kvs` | base64 | `value`, in base64, and absent if empty |
//! | the ring of a backup | its magic number | | |
//!
//! Any other `value` is ambiguous, because words such as `prod` and `true` are valid base64.

use std::error::Error;
use std::io::{self, BufReader, Read};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_client::api::Key;
use muster_client::api::backup::{END, RingRecord, RingSibling, read_frame, read_header};
use muster_client::api::kv::{Value, checked_content_type};
use muster_client::api::users::KeyspaceKind;

use super::json::{self, Object, Place};
use crate::commands::backups::export::lines::{ExportedValue, FORMAT, KeyLine, Record};

/// The flags with which Consul's clients mark the keys of a lock and of a semaphore.
const CONSUL_LOCK_FLAGS: [f64; 2] = [0x2ddc_cbc0_58a5_0c18_u64 as f64, 0xe0f6_9a2b_aa41_4de0_u64 as f64];

const AMBIGUOUS_VALUE: &str = "`value` could be text or base64. Rename the field to `text` or `base64`, or add --base64 \
    for the lines of an export of 4.3 or 5.0. Leave the output of Consul and etcdctl as it is";
const AMBIGUOUS_ETCD_RECORD: &str = "outside of etcd's response, `key` and `value` could be text or base64. Import the \
    output of `etcdctl get -w json` as it is";

type Invalid = Box<dyn Error + Send + Sync>;

/// Receives the keys of a file, in order.
pub(super) type EachKey<'a> = &'a mut dyn FnMut(KeyLine) -> io::Result<()>;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReadOptions {
    /// Whether the keys go to the ring, whichever keyspace they were exported from.
    pub(super) to_ring: bool,
    /// Whether the user has said that a bare `value` is base64.
    pub(super) is_base64: bool,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Summary {
    pub(super) keyspace: KeyspaceKind,
    /// The number of keys that were passed on.
    pub(super) keys: u64,
    /// The number of keys that were left out, because they end with a lease or a session.
    pub(super) skipped: usize,
    /// The number of keys that lose Consul's flags.
    pub(super) flagged: usize,
    /// Whether etcd has cut the listing short.
    pub(super) is_partial: bool,
}

/// Reads a file in one of the JSON formats. The keys that `each` gets are valid only if the whole call succeeds.
pub(super) fn read_json(source: &mut dyn Read, options: ReadOptions, each: EachKey<'_>) -> io::Result<Summary> {
    let mut reader = JsonReader { options, ..JsonReader::default() };
    if options.to_ring {
        reader.summary.keyspace = KeyspaceKind::Ring;
    }
    let is_partial = json::for_each_object(source, |object| {
        reader.read(object).map_err(io::Error::other)?.map_or(Ok(()), &mut *each)
    })?;
    match reader.part {
        Part::Export { .. } => Err(io::Error::other("the export is truncated: its last line is missing")),
        // Importing it would erase each value.
        _ if reader.etcd_has_values == Some(false) => {
            Err(io::Error::other("no key has a value; run `etcdctl get` without --keys-only"))
        }
        _ => Ok(Summary { is_partial, ..reader.summary }),
    }
}

/// Reads the ring of a backup that has been verified.
pub(super) fn read_backup(source: &mut dyn Read, _: ReadOptions, each: EachKey<'_>) -> io::Result<Summary> {
    let mut source = BufReader::new(source);
    read_header(&mut source)?;
    while read_frame(&mut source)? != END {}
    let mut summary = Summary { keyspace: KeyspaceKind::Ring, ..Summary::default() };
    while let Some(RingRecord { key, siblings }) =
        postcard::from_bytes(&read_frame(&mut source)?).map_err(io::Error::other)?
    {
        let content = |RingSibling { value, content_type, expires_ms }| ExportedValue {
            value: value.map(Value),
            content_type,
            expires_ms,
        };
        let mut siblings: Vec<ExportedValue> = siblings.into_iter().map(content).collect();
        let line = KeyLine { key: key.into(), latest: siblings.pop().unwrap_or_default(), siblings };
        validate(&line, summary.keyspace).map_err(io::Error::other)?;
        summary.keys += 1;
        each(line)?;
    }
    Ok(summary)
}

#[derive(Default)]
struct JsonReader {
    options: ReadOptions,
    part: Part,
    /// Whether any key from etcd has a value, or `None` if there is no such key.
    etcd_has_values: Option<bool>,
    summary: Summary,
}

/// Where the reader is in the file.
#[derive(Default)]
enum Part {
    #[default]
    Start,
    /// The file has no header.
    Keys,
    Export {
        format: u32,
        sum: crc32fast::Hasher,
    },
    AfterTrailer,
}

impl JsonReader {
    /// Returns the key that an object describes, if there is one to import.
    fn read(&mut self, object: Object) -> Result<Option<KeyLine>, Invalid> {
        let record = &object.record;
        match (&mut self.part, record.muster_export, record.crc32) {
            (Part::AfterTrailer, ..) => return Err("unexpected data after the checksum".into()),
            (Part::Start, Some(format @ (1 | FORMAT)), _) => {
                let keyspace = record.keyspace.ok_or("missing field `keyspace`")?;
                self.summary.keyspace = if self.options.to_ring { KeyspaceKind::Ring } else { keyspace };
                let mut sum = crc32fast::Hasher::new();
                sum.update(&serde_json::to_vec(record)?);
                self.part = Part::Export { format, sum };
                return Ok(None);
            }
            (Part::Start, Some(_), _) => {
                return Err("unsupported export format; use the newer release that wrote the header".into());
            }
            (_, Some(_), _) => return Err("unexpected header of an export".into()),
            (Part::Export { format, sum }, None, Some(crc32)) => {
                if (record.keys, crc32) != (Some(self.summary.keys), sum.clone().finalize()) {
                    let flag = if *format == 1 { "add --base64, and " } else { "" };
                    let advice = format!("if you edited the file, {flag}remove its header and its checksum");
                    return Err(format!("checksum mismatch; {advice}").into());
                }
                self.part = Part::AfterTrailer;
                return Ok(None);
            }
            (_, None, Some(_)) => {
                return Err("the export has no header; if you edited the file, also remove the checksum".into());
            }
            (Part::Export { sum, .. }, None, None) => sum.update(&serde_json::to_vec(record)?),
            (Part::Start | Part::Keys, None, None) => self.part = Part::Keys,
        }
        self.read_key(object)
    }

    fn read_key(&mut self, object: Object) -> Result<Option<KeyLine>, Invalid> {
        let Object { mut record, flags, is_from_etcd, has_lease, place } = object;
        // A tool that takes a record out of its listing may also have decoded it.
        if is_from_etcd && place != Place::EtcdResponse {
            return Err(AMBIGUOUS_ETCD_RECORD.into());
        }
        let is_base64 = self.options.is_base64
            || is_from_etcd
            || (flags.is_some() && place == Place::List)
            || matches!(self.part, Part::Export { format: 1, .. });
        let mut key = record.key.take().ok_or("missing field `key`")?;
        let siblings = std::mem::take(&mut record.siblings).into_iter().map(|sibling| decode_value(sibling, is_base64));
        let (siblings, mut latest) = (siblings.collect::<Result<_, _>>()?, decode_value(record, is_base64)?);
        if is_from_etcd {
            key = STANDARD.decode(&key).map_err(|_| "a key of etcd is not valid base64")?.into();
            self.etcd_has_values = self.etcd_has_values.max(Some(latest.value.is_some()));
            latest.value.get_or_insert_default();
        }
        if has_lease || flags.is_some_and(|flags| CONSUL_LOCK_FLAGS.contains(&flags)) {
            self.summary.skipped += 1;
            return Ok(None);
        }
        let line = KeyLine { key, latest, siblings };
        validate(&line, self.summary.keyspace)?;
        self.summary.flagged += usize::from(flags.is_some_and(|flags| flags != 0.0));
        self.summary.keys += 1;
        Ok(Some(line))
    }
}

/// `is_base64` says whether the field `value` is known to be base64.
fn decode_value(record: Record, is_base64: bool) -> Result<ExportedValue, Invalid> {
    let value = match (record.text, record.base64, record.value.flatten()) {
        (None, None, None) => None,
        (Some(text), None, None) => Some(text.into_bytes()),
        (None, None, Some(_)) if !is_base64 => return Err(AMBIGUOUS_VALUE.into()),
        (None, Some(encoded), None) | (None, None, Some(encoded)) => {
            Some(STANDARD.decode(encoded).map_err(|_| "invalid base64; for a plain value, name the field `text`")?)
        }
        _ => return Err("more than one of the fields `text`, `base64` and `value`".into()),
    };
    let value = value.map(|value| Value(value.into()));
    Ok(ExportedValue { value, content_type: record.content_type, expires_ms: record.expires_ms })
}

fn validate(line: &KeyLine, keyspace: KeyspaceKind) -> Result<(), Invalid> {
    let key = Key::stored(&line.key)?;
    for content_type in line.values().filter_map(|content| content.content_type.as_ref()) {
        checked_content_type(content_type.as_bytes())?;
    }
    match keyspace {
        _ if line.latest.value.is_none() && line.siblings.is_empty() => Err("missing field `text` or `base64`".into()),
        KeyspaceKind::Kv if !line.siblings.is_empty() => Err("/kv cannot store siblings; add --ring".into()),
        KeyspaceKind::Kv => Ok(()),
        KeyspaceKind::Ring => Ok(Key::new(key)?.to_str().map(drop)?),
    }
}

#[cfg(test)]
mod tests;
