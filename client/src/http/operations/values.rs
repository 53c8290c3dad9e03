//! Values as text and as JSON, in both keyspaces.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use super::read::Entry;
use super::ring::{RingClient, RingEntry, RingWrite};
use super::write::{Put, encode_json_body};
use crate::api::Key;
use crate::http::client::Client;
use crate::http::error::Error;

const JSON: &str = "application/json";

impl Client {
    /// Writes a value as JSON, with the content type `application/json`. [`Entry::json`] reads it.
    ///
    /// # Errors
    /// As for [`Self::put`], and [`Error::Invalid`] if the value cannot be serialized.
    pub fn put_json(&self, key: impl Into<Key>, value: &impl Serialize) -> Put {
        let mut put = self.put(key, []).content_type(JSON);
        put.write.set_body(encode_json_body(value));
        put
    }
}

impl RingClient {
    /// Writes a value as JSON, with the content type `application/json`. [`RingEntry::json`] reads it.
    ///
    /// # Errors
    /// As for [`Self::put`], and [`Error::Invalid`] if the value cannot be serialized.
    pub fn put_json(&self, key: impl Into<String>, value: &impl Serialize) -> RingWrite {
        let mut put = self.put(key, []).content_type(JSON);
        put.write.set_body(encode_json_body(value));
        put
    }
}

impl Entry {
    /// Returns the value as text.
    ///
    /// # Errors
    /// [`Error::InvalidValue`] if the value is not UTF-8.
    pub fn text(&self) -> Result<&str, Error> {
        decode_text(&self.key, &self.value)
    }

    /// Parses the value as JSON, whatever its content type.
    ///
    /// # Errors
    /// [`Error::InvalidValue`] if the value is not JSON of the type `T`.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, Error> {
        decode_json(&self.key, &self.value)
    }
}

impl RingEntry {
    /// Returns the value as text, or `None` if the key is absent.
    ///
    /// # Errors
    /// [`Error::InvalidValue`] if the value is not UTF-8.
    pub fn text(&self) -> Result<Option<&str>, Error> {
        self.value.as_ref().map(|value| decode_text(&self.key, value)).transpose()
    }

    /// Parses the value as JSON, or returns `None` if the key is absent.
    ///
    /// # Errors
    /// [`Error::InvalidValue`] if the value is not JSON of the type `T`.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<Option<T>, Error> {
        self.value.as_ref().map(|value| decode_json(&self.key, value)).transpose()
    }
}

fn decode_text<'a>(key: &impl Display, value: &'a [u8]) -> Result<&'a str, Error> {
    str::from_utf8(value).map_err(|error| Error::InvalidValue(format!("the value of `{key}` is not text: {error}")))
}

fn decode_json<'a, T: Deserialize<'a>>(key: &impl Display, value: &'a [u8]) -> Result<T, Error> {
    serde_json::from_slice(value)
        .map_err(|error| Error::InvalidValue(format!("the value of `{key}` is not the expected JSON: {error}")))
}
