//! Streams the objects of a JSON file. It holds one object at a time, wherever the file has put them:
//!
//! ```text
//! {..} {..}                       one after the other, in any layout
//! [{..}, {..}]                    `consul kv export`, or `jq -s`
//! {"header": .., "kvs": [{..}]}   `etcdctl get -w json`
//! ```

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Read};

use muster_client::api::backup::MAX_FRAME;
use muster_common::text;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::error::Category;

use crate::commands::backups::export::lines::Record;

/// How much input a value may take. It fits the largest value as base64, or as text with an escape for each byte.
const MAX_VALUE_INPUT: u64 = 2 * text::MAX_CONTENT_BYTES;
/// How much input any other field may take, including the space before it. It fits the longest key, fully escaped.
const MAX_FIELD_INPUT: u64 = 128 << 10;
/// Far more than the 64 siblings that an owner of the ring accepts, because a read merges the copies of several owners.
const MAX_SIBLINGS: usize = 4_096;

const KNOWN_FORMATS: &str =
    "`import` reads the output of `muster export`, `muster list -o json`, `consul kv export` and `etcdctl get -w json`";

/// What surrounds an object.
#[derive(Default, Clone, Copy, PartialEq)]
pub(super) enum Place {
    #[default]
    Top,
    List,
    /// The field `kvs` of etcd's response.
    EtcdResponse,
}

/// An object of the file, with the fields that an export does not have.
#[derive(Default)]
pub(super) struct Object {
    pub(super) record: Record,
    /// Only Consul has this field. `jq` may have turned it into a float.
    pub(super) flags: Option<f64>,
    /// Whether the object has `mod_revision`, which is etcd's spelling.
    pub(super) is_from_etcd: bool,
    pub(super) has_lease: bool,
    pub(super) place: Place,
}

/// Calls `each` for every object. An error of `each` gets the position of that object's end. Returns whether the
/// file says that it lists only some of the keys.
pub(super) fn for_each_object(source: impl Read, mut each: impl FnMut(Object) -> io::Result<()>) -> io::Result<bool> {
    let budget = Cell::new(MAX_FIELD_INPUT);
    let source = BufReader::new(Budgeted { source: text::Decoder::new(source), budget: &budget });
    let mut json = serde_json::Deserializer::from_reader(source);
    let mut objects = Objects { each: &mut each, budget: &budget, place: Place::Top, is_partial: false };
    let mut is_empty = true;
    // `end` skips whitespace, and fails if anything follows.
    while let Err(error) = json.end() {
        if error.is_io() {
            return Err(explain(error));
        }
        objects.deserialize(&mut json).map_err(explain)?;
        is_empty = false;
    }
    // An export that fails at its start leaves an empty file.
    if is_empty { Err(io::Error::other("the file is empty")) } else { Ok(objects.is_partial) }
}

fn explain(error: serde_json::Error) -> io::Error {
    // serde_json appends the position, where it would read as a part of the advice.
    let (message, position) = (error.to_string(), format!("line {} column {}", error.line(), error.column()));
    let cause = message.strip_suffix(&format!(" at {position}")).unwrap_or(&message);
    let is_malformed_text = error.io_error_kind() == Some(io::ErrorKind::InvalidData);
    io::Error::other(match error.classify() {
        Category::Syntax => format!("invalid JSON: {error}. {KNOWN_FORMATS}"),
        Category::Eof => format!("the file is truncated in line {}", error.line()),
        Category::Io if is_malformed_text || error.line() == 0 => cause.to_owned(),
        Category::Data | Category::Io => format!("{position}: {cause}"),
    })
}

/// Fails once it has yielded more than `budget`, which the parser renews for each field. serde_json has no such limit.
struct Budgeted<'a, R> {
    source: R,
    budget: &'a Cell<u64>,
}

impl<R: Read> Read for Budgeted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(buffer)?;
        text::refuse_nul(&buffer[..length])?;
        let left = self.budget.get().checked_sub(length as u64);
        self.budget.set(left.ok_or_else(|| io::Error::other("a field is larger than any key or value may be"))?);
        Ok(length)
    }
}

/// Parses an object or a list of objects. serde_json limits the depth.
struct Objects<'a> {
    each: &'a mut dyn FnMut(Object) -> io::Result<()>,
    budget: &'a Cell<u64>,
    place: Place,
    is_partial: bool,
}

impl<'de> DeserializeSeed<'de> for &mut Objects<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Objects<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"an object such as {"key":"color","text":"blue"}"#)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let outer = self.place;
        if outer == Place::Top {
            self.place = Place::List;
        }
        while list.next_element_seed(&mut *self)?.is_some() {}
        self.place = outer;
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut object = Object { place: self.place, ..Object::default() };
        let mut names = Vec::new();
        while let Some(name) = fields.next_key::<String>()? {
            if names.contains(&name) {
                return Err(de::Error::custom(format!("duplicate field `{name}`")));
            }
            let is_value = matches!(name.as_str(), "value" | "text" | "base64");
            self.budget.set(MAX_FIELD_INPUT + if is_value { MAX_VALUE_INPUT } else { 0 });
            self.read_field(&name, &mut fields, &mut object)?;
            self.budget.set(MAX_FIELD_INPUT);
            names.push(name);
        }
        let is_etcd_response = names.iter().any(|name| name == "header" || name == "kvs");
        if is_etcd_response && object.record.key.is_none() {
            return Ok(());
        }
        (self.each)(object).map_err(de::Error::custom)
    }
}

impl Objects<'_> {
    fn read_field<'de, A: MapAccess<'de>>(
        &mut self,
        name: &str,
        fields: &mut A,
        object: &mut Object,
    ) -> Result<(), A::Error> {
        let record = &mut object.record;
        match name {
            "muster_export" => record.muster_export = fields.next_value()?,
            "keyspace" => record.keyspace = fields.next_value()?,
            "key" => record.key = fields.next_value()?,
            "value" => record.value = Some(fields.next_value()?),
            "text" => record.text = fields.next_value()?,
            "base64" => record.base64 = fields.next_value()?,
            "content_type" => record.content_type = fields.next_value()?,
            "expires_ms" => record.expires_ms = fields.next_value()?,
            "siblings" => record.siblings = self.read_siblings(fields)?,
            "keys" => record.keys = fields.next_value()?,
            "crc32" => record.crc32 = fields.next_value()?,
            "flags" => object.flags = fields.next_value()?,
            "mod_revision" => object.is_from_etcd = fields.next_value::<Option<IgnoredAny>>()?.is_some(),
            "lease" => object.has_lease = fields.next_value::<Option<serde_json::Value>>()?.is_some_and(|id| id != 0),
            "more" => self.is_partial |= fields.next_value::<Option<bool>>()? == Some(true),
            "kvs" => {
                self.place = Place::EtcdResponse;
                fields.next_value_seed(&mut *self)?;
                self.place = object.place;
            }
            // What a listing says about its keys and itself.
            "create_revision" | "modify_revision" | "version" | "node" | "revision" | "staleness_ms" | "header"
            | "count" => drop(fields.next_value::<IgnoredAny>()?),
            _ => return Err(de::Error::custom(format!("{KNOWN_FORMATS}; none has the field `{name:.40}`"))),
        }
        Ok(())
    }

    fn read_siblings<'de, A: MapAccess<'de>>(&self, fields: &mut A) -> Result<Vec<Record>, A::Error> {
        let (mut siblings, mut bytes) = (Vec::new(), 0);
        let each = &mut |Object { record, .. }| {
            bytes += size_of::<Record>() + serde_json::to_string(&record)?.len();
            // No key of the ring is larger than a frame of a backup, and escapes can double that.
            if bytes > 2 * MAX_FRAME || siblings.len() == MAX_SIBLINGS || !record.siblings.is_empty() {
                return Err(io::Error::other("the key has too many siblings"));
            }
            siblings.push(record);
            Ok(())
        };
        fields.next_value_seed(&mut Objects { each, budget: self.budget, place: Place::Top, is_partial: false })?;
        Ok(siblings)
    }
}
