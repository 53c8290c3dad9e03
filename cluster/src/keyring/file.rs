//! The format of the key file: one key per line, as 64 hex digits or 44 characters of base64.
//!
//! The first key encrypts. The word `plain` stands for "no encryption", and `#` begins a comment.

use std::fmt::Write;

use super::{Entry, KEY_LEN, Key, Keyring, MAX_KEYS};

/// The word that stands for [`Entry::Plain`] in a key file.
pub(super) const PLAIN: &str = "plain";

/// The reason why a key file is invalid. The message gives the line number but never the line's content, which may be a
/// mistyped key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// A line is neither a key nor `plain`.
    #[error("line {line} is neither a key ({KEY_LEN} bytes as 64 hex digits or as base64) nor the word `plain`")]
    Malformed {
        /// The number of the line, from 1.
        line: usize,
    },
    /// Two lines have the same entry.
    #[error("duplicate entry: line {line} repeats line {before}")]
    Twice {
        /// The number of the line, from 1.
        line: usize,
        /// The number of the earlier line.
        before: usize,
    },
    /// All bytes of a key are equal, which suggests a placeholder instead of a random key.
    #[error("the key on line {line} is too weak; generate a key with `openssl rand -base64 32`")]
    Weak {
        /// The number of the line, from 1.
        line: usize,
    },
    /// There are more entries than [`MAX_KEYS`].
    #[error("too many keys: the maximum is {MAX_KEYS}")]
    TooMany,
    /// The file has no entries.
    #[error("the file contains no key; generate a key with `openssl rand -base64 32`")]
    Empty,
}

impl Keyring {
    /// Parses the content of a key file.
    ///
    /// # Errors
    /// If a line is invalid.
    pub fn parse(text: &str) -> Result<Self, KeyFileError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut lines: Vec<usize> = Vec::new();
        for (at, line) in text.lines().enumerate() {
            let number = at + 1;
            let line = line.split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            let entry = match line {
                PLAIN => Entry::Plain,
                text => {
                    let key = parse_key(text).ok_or(KeyFileError::Malformed { line: number })?;
                    if key.secret().iter().all(|byte| *byte == key.secret()[0]) {
                        return Err(KeyFileError::Weak { line: number });
                    }
                    Entry::Key(key)
                }
            };
            if let Some(before) = entries.iter().position(|known| *known == entry) {
                return Err(KeyFileError::Twice { line: number, before: lines[before] });
            }
            entries.push(entry);
            lines.push(number);
        }
        match entries.len() {
            0 => Err(KeyFileError::Empty),
            1..=MAX_KEYS => Ok(Self { entries }),
            _ => Err(KeyFileError::TooMany),
        }
    }

    /// Formats the keyring as a key file. The result contains the secret keys.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for entry in self.entries() {
            let _ = match entry {
                Entry::Key(key) => writeln!(text, "{} # {}", encode_key(key), key.name()),
                Entry::Plain => writeln!(text, "{PLAIN}"),
            };
        }
        text
    }
}

/// Parses a key from 64 hex digits or from base64, with or without padding.
fn parse_key(text: &str) -> Option<Key> {
    let mut bytes = [0; KEY_LEN];
    (decode_hex(text, &mut bytes) || decode_base64(text, &mut bytes)).then(|| Key::new(bytes))
}

/// Encodes a key as base64. The result is secret.
#[must_use]
pub fn encode_key(key: &Key) -> String {
    let mut out = String::with_capacity(44);
    for chunk in key.secret().chunks(3) {
        let mut group = [0; 3];
        group[..chunk.len()].copy_from_slice(chunk);
        let bits = u32::from_be_bytes([0, group[0], group[1], group[2]]);
        for at in 0..4 {
            let sextet = (bits >> (18 - 6 * at)) as usize & 63;
            out.push(if at <= chunk.len() { char::from(ALPHABET[sextet]) } else { '=' });
        }
    }
    out
}

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// Decodes hex digits that fill `into` exactly. Returns whether the text is valid.
fn decode_hex(text: &str, into: &mut [u8]) -> bool {
    let digits = text.as_bytes();
    digits.len() == 2 * into.len()
        && into.iter_mut().zip(digits.as_chunks::<2>().0).all(|(byte, pair)| {
            let digit = |at: usize| char::from(pair[at]).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
            match (digit(0), digit(1)) {
                (Some(high), Some(low)) => {
                    *byte = high << 4 | low;
                    true
                }
                (_, _) => false,
            }
        })
}

/// Decodes the base64 text of a key. Returns whether it is valid. Unused bits of the last character must be zero.
fn decode_base64(text: &str, into: &mut [u8; KEY_LEN]) -> bool {
    let text = text.strip_suffix('=').unwrap_or(text);
    if text.len() != 43 {
        return false;
    }
    let mut bits = 0_u32;
    let mut count = 0;
    let mut at = 0;
    for character in text.bytes() {
        let Some(sextet) = ALPHABET.iter().position(|known| *known == character) else { return false };
        bits = bits << 6 | u32::try_from(sextet).unwrap_or_default();
        count += 6;
        if count >= 8 {
            count -= 8;
            into[at] = (bits >> count) as u8;
            at += 1;
        }
    }
    bits & 0b11 == 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191A1B1C1D1E1F";
    const BASE64: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    #[test]
    fn hex_and_base64_give_the_same_key() {
        let key = parse_key(HEX).unwrap();
        assert_eq!(parse_key(BASE64).unwrap().secret(), key.secret());
        assert_eq!(parse_key(BASE64.trim_end_matches('=')).unwrap().secret(), key.secret());
        assert_eq!(key.secret()[31], 31);
        assert_eq!(encode_key(&key), BASE64);
        let ring = Keyring::parse(&format!("# ours\n\n  {HEX}  # the first\nplain\n")).unwrap();
        assert_eq!((ring.encryption_key(), ring.accepts_plaintext()), (Some(&key), true));
    }

    #[test]
    fn errors_name_the_line_but_do_not_show_it() {
        let slip = BASE64.replace("AAEC", "AA*C");
        for (text, error) in [
            (String::new(), KeyFileError::Empty),
            ("# nothing\n \n".to_owned(), KeyFileError::Empty),
            (format!("plain\n\n{slip}"), KeyFileError::Malformed { line: 3 }),
            (format!("{}9=", &BASE64[..42]), KeyFileError::Malformed { line: 1 }),
            (HEX[1..].to_owned(), KeyFileError::Malformed { line: 1 }),
            (format!("{HEX}\n#\n{BASE64}"), KeyFileError::Twice { line: 3, before: 1 }),
            ("plain\nplain".to_owned(), KeyFileError::Twice { line: 2, before: 1 }),
            ("00".repeat(32), KeyFileError::Weak { line: 1 }),
        ] {
            assert_eq!(Keyring::parse(&text), Err(error));
            assert!(!error.to_string().contains("AA"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn keyrings_round_trip(secret: [u8; 32], plain: bool) {
            prop_assume!(secret.iter().any(|byte| *byte != secret[0]));
            let mut ring = Keyring::from_key(Key::new(secret));
            if plain {
                ring = ring.with_change(&super::super::Change::Add(Entry::Plain)).unwrap();
            }
            let back = Keyring::parse(&ring.to_text()).unwrap();
            prop_assert_eq!(back.encryption_key().unwrap().secret(), &secret);
            prop_assert_eq!(back, ring);
        }

        #[test]
        fn arbitrary_text_never_panics(text: String) {
            let _ = Keyring::parse(&text);
            let _ = parse_key(&text);
        }
    }
}
