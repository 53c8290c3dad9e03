//! Messages as etcd's JSON gateway writes and reads them.
//!
//! | | output | input |
//! |---|---|---|
//! | names | as in protobuf | also in camel case; unknown ones are ignored |
//! | 64-bit numbers | strings | strings or numbers |
//! | enumerations | names | names or numbers |
//! | bytes | base64 | also for URLs, and without padding |
//! | zero, empty, false | omitted | also `null` |

use std::fmt;
use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use serde_json::Value;

/// The names of an enumeration's values, in the order of their numbers. Empty for other types.
pub type Names = &'static [&'static str];

/// A JSON value does not have the type that its message or field requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JsonError {
    /// The value is not of the described kind, such as "a string".
    Expected(&'static str),
    /// The value is neither a number nor one of an enumeration's names.
    UnknownVariant(Names),
    /// The named field has an invalid value.
    InField(&'static str, Box<Self>),
}

impl fmt::Display for JsonError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expected(kind) => write!(f, "expected {kind}"),
            Self::UnknownVariant(names) => write!(f, "expected one of {}", names.join(", ")),
            Self::InField(name, error) => write!(f, "`{name}`: {error}"),
        }
    }
}

impl std::error::Error for JsonError {}

/// JSON conversion for a message or one of its field types.
pub trait Json: Sized {
    /// Appends the value as JSON.
    fn write(&self, names: Names, into: &mut Vec<u8>);

    /// Reads the value from JSON.
    ///
    /// # Errors
    /// If the JSON value has the wrong type.
    fn read(value: &Value, names: Names) -> Result<Self, JsonError>;

    /// Returns the value as JSON text.
    fn to_json(&self) -> Vec<u8> {
        let mut text = Vec::new();
        self.write(&[], &mut text);
        text
    }
}

/// Appends a field to the unfinished JSON object in `into`. A field that has its default value is omitted.
pub fn write_field<T: Json + Default + PartialEq>(name: &str, value: &T, names: Names, into: &mut Vec<u8>) {
    if *value != T::default() {
        let comma = if into.last() == Some(&b'{') { "" } else { "," };
        let _ = write!(into, "{comma}\"{name}\":");
        value.write(names, into);
    }
}

/// Reads the field `name` of an object.
pub(crate) fn read_field<T: Json + Default>(object: &Value, name: &'static str, names: Names) -> Result<T, JsonError> {
    let letters = |text: &str| text.replace('_', "").to_ascii_lowercase();
    let object = object.as_object().ok_or(JsonError::Expected("an object"))?;
    let in_camel_case = || object.iter().find(|(given, _)| letters(given) == letters(name)).map(|(_, value)| value);
    match object.get(name).or_else(in_camel_case) {
        None | Some(Value::Null) => Ok(T::default()),
        Some(value) => T::read(value, names).map_err(|error| JsonError::InField(name, Box::new(error))),
    }
}

macro_rules! numbers {
    ($($number:ty: $format:literal),*) => {$(
        impl Json for $number {
            fn write(&self, _: Names, into: &mut Vec<u8>) {
                let _ = write!(into, $format, self);
            }

            fn read(value: &Value, _: Names) -> Result<Self, JsonError> {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                // Lua and Python may write 30 as 30.0.
                let whole = text.strip_suffix(".0").unwrap_or(&text);
                whole.parse().map_err(|_| JsonError::Expected(concat!("a whole number that fits ", stringify!($number))))
            }
        }
    )*};
}

numbers!(i64: "\"{}\"", u64: "\"{}\"", u32: "{}");

/// An `i32` field is a protobuf enumeration, so it is written as the name of its value.
impl Json for i32 {
    fn write(&self, names: Names, into: &mut Vec<u8>) {
        let _ = match usize::try_from(*self).ok().and_then(|number| names.get(number)) {
            Some(name) => write!(into, "\"{name}\""),
            None => write!(into, "{self}"),
        };
    }

    fn read(value: &Value, names: Names) -> Result<Self, JsonError> {
        let named = names.iter().position(|name| value == name).map(|number| number as i64);
        let number = named.or(value.as_i64()).and_then(|number| number.try_into().ok());
        number.ok_or(JsonError::UnknownVariant(names))
    }
}

impl Json for bool {
    fn write(&self, _: Names, into: &mut Vec<u8>) {
        let _ = write!(into, "{self}");
    }

    fn read(value: &Value, _: Names) -> Result<Self, JsonError> {
        value.as_bool().ok_or(JsonError::Expected("true or false"))
    }
}

impl Json for String {
    fn write(&self, _: Names, into: &mut Vec<u8>) {
        let _ = serde_json::to_writer(into, self);
    }

    fn read(value: &Value, _: Names) -> Result<Self, JsonError> {
        value.as_str().map(str::to_owned).ok_or(JsonError::Expected("a string"))
    }
}

impl Json for Bytes {
    fn write(&self, _: Names, into: &mut Vec<u8>) {
        let _ = write!(into, "\"{}\"", STANDARD.encode(self));
    }

    fn read(value: &Value, _: Names) -> Result<Self, JsonError> {
        // Ignore padding and line breaks, because the `base64` command wraps its output. Removing them takes several
        // times as long as decoding, so try without that first.
        let decode_leniently = |text: &str| {
            let text = text.replace(['=', '\r', '\n'], "");
            STANDARD_NO_PAD.decode(&text).or_else(|_| URL_SAFE_NO_PAD.decode(&text))
        };
        let bytes = value.as_str().and_then(|text| STANDARD.decode(text).or_else(|_| decode_leniently(text)).ok());
        bytes.map(Into::into).ok_or(JsonError::Expected("a string in base64"))
    }
}

impl<T: Json> Json for Vec<T> {
    fn write(&self, names: Names, into: &mut Vec<u8>) {
        into.push(b'[');
        for (at, item) in self.iter().enumerate() {
            into.extend((at > 0).then_some(b','));
            item.write(names, into);
        }
        into.push(b']');
    }

    fn read(value: &Value, names: Names) -> Result<Self, JsonError> {
        value.as_array().ok_or(JsonError::Expected("an array"))?.iter().map(|item| T::read(item, names)).collect()
    }
}

impl<T: Json> Json for Option<T> {
    fn write(&self, names: Names, into: &mut Vec<u8>) {
        if let Some(message) = self {
            message.write(names, into);
        }
    }

    fn read(value: &Value, names: Names) -> Result<Self, JsonError> {
        T::read(value, names).map(Some)
    }
}

impl<T: Json> Json for Box<T> {
    fn write(&self, names: Names, into: &mut Vec<u8>) {
        T::write(self, names, into);
    }

    fn read(value: &Value, names: Names) -> Result<Self, JsonError> {
        T::read(value, names).map(Self::new)
    }
}

/// Defines messages. A field is `number name: kind`, or `number name "name in JSON": kind`.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident { $($tag:tt $field:ident $($json:literal)?: $kind:tt),* $(,)? })*) => {
        $(messages!(@next [$(#[$doc])* pub struct $name] $name [] $([$tag $field [$($json)?] $kind])*);)*
    };
    (@next $head:tt $name:ident $done:tt [$tag:tt $field:ident $json:tt $kind:tt] $($rest:tt)*) => {
        messages!(@kind $kind [$head $name $done $tag $field $json $($rest)*]);
    };
    (@kind bytes $state:tt) => { messages!(@add $state [bytes = "bytes"] [Bytes] [&[]]); };
    (@kind string $state:tt) => { messages!(@add $state [string] [String] [&[]]); };
    (@kind bool $state:tt) => { messages!(@add $state [bool] [bool] [&[]]); };
    (@kind int64 $state:tt) => { messages!(@add $state [int64] [i64] [&[]]); };
    (@kind uint64 $state:tt) => { messages!(@add $state [uint64] [u64] [&[]]); };
    (@kind uint32 $state:tt) => { messages!(@add $state [uint32] [u32] [&[]]); };
    (@kind (enum $of:ident) $state:tt) => { messages!(@add $state [int32] [i32] [$of::NAMES]); };
    (@kind (boxed $of:ident) $state:tt) => {
        messages!(@add $state [message, optional, boxed] [Option<Box<$of>>] [&[]]);
    };
    (@kind [bytes] $state:tt) => { messages!(@add $state [bytes = "bytes", repeated] [Vec<Bytes>] [&[]]); };
    (@kind [string] $state:tt) => { messages!(@add $state [string, repeated] [Vec<String>] [&[]]); };
    (@kind [enum $of:ident] $state:tt) => { messages!(@add $state [int32, repeated] [Vec<i32>] [$of::NAMES]); };
    (@kind [$of:ident] $state:tt) => { messages!(@add $state [message, repeated] [Vec<$of>] [&[]]); };
    (@kind $of:ident $state:tt) => { messages!(@add $state [message, optional] [Option<$of>] [&[]]); };
    (@add [$head:tt $name:ident [$($done:tt)*] $tag:tt $field:ident $json:tt $($rest:tt)*] $prost:tt $type:tt $names:tt) => {
        messages!(@next $head $name [$($done)* [$tag $field $json $prost $type $names]] $($rest)*);
    };
    (@name $field:ident []) => { stringify!($field) };
    (@name $field:ident [$json:literal]) => { $json };
    (@next [$($head:tt)*] $name:ident [$([$tag:tt $field:ident $json:tt [$($prost:tt)*] [$($type:tt)*] [$names:expr]])*]) => {
        #[derive(Clone, PartialEq, Eq, prost::Message)]
        $($head)* {
            $(#[prost($($prost)*, tag = $tag)] pub $field: $($type)*,)*
        }

        impl json::Json for $name {
            fn write(&self, _: json::Names, into: &mut Vec<u8>) {
                into.push(b'{');
                $(json::write_field(messages!(@name $field $json), &self.$field, $names, into);)*
                into.push(b'}');
            }

            fn read(value: &serde_json::Value, _: json::Names) -> Result<Self, json::JsonError> {
                value.as_object().ok_or(json::JsonError::Expected("an object"))?;
                Ok(Self { $($field: json::read_field(value, messages!(@name $field $json), $names)?,)* })
            }
        }
    };
}

/// Defines protobuf enumerations as sets of `i32` constants, numbered from 0. They are not Rust enums, because clients
/// may send unknown values.
macro_rules! enumerations {
    ($($name:ident { $($value:ident = $number:literal),* })*) => {$(
        #[derive(Debug)]
        pub struct $name;

        impl $name {
            $(pub const $value: i32 = $number;)*
            const NAMES: json::Names = &[$(stringify!($value)),*];
        }
    )*};
}

pub(crate) use enumerations;
pub(crate) use messages;
