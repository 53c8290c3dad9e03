//! Reads the text that people save: UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell writes it.
//!
//! The mark is dropped. Malformed text is refused, because a replacement character would change a key or a password.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use encoding_rs::{DecoderResult, UTF_8};
use muster_api::quantity::Size;

/// The limit for values and templates. No node accepts a larger value.
pub const MAX_CONTENT_BYTES: u64 = 16 << 20;
/// The limit for files of settings, secrets and passwords. Parsed TOML takes up to a hundred times its size.
pub const MAX_SETTINGS_BYTES: u64 = 256 << 10;

/// How much text a [`Decoder`] holds at a time.
const BUFFER_BYTES: usize = 16 << 10;

/// Reads all text from `source`.
///
/// # Errors
/// Also if the source has more than `limit` bytes, or is malformed.
pub fn read(source: impl Read, limit: u64) -> io::Result<String> {
    io::read_to_string(Decoder::new(&read_bytes(source, limit)?[..]))
}

/// Like [`read`], for the file at `path`.
///
/// # Errors
/// Also if the file cannot be opened. No error names the file.
pub fn read_file(path: &Path, limit: u64) -> io::Result<String> {
    read(File::open(path)?, limit)
}

/// Reads all of `source` without decoding it.
///
/// # Errors
/// With [`io::ErrorKind::FileTooLarge`] as soon as the source has more than `limit` bytes.
pub fn read_bytes(source: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {}", Size(limit))));
    }
    Ok(bytes)
}

/// Decodes text that is already in memory. UTF-8 is not copied.
///
/// # Errors
/// If the text is malformed.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    match str::from_utf8(bytes) {
        Ok(text) => Ok(text.strip_prefix('\u{feff}').unwrap_or(text).into()),
        Err(_) => io::read_to_string(Decoder::new(bytes)).map(Cow::Owned),
    }
}

/// Refuses a NUL byte in text that cannot have one. It usually comes from UTF-16 without a byte order mark.
///
/// # Errors
/// With [`io::ErrorKind::InvalidData`], as for malformed text.
pub fn refuse_nul(text: &[u8]) -> io::Result<()> {
    if text.contains(&0) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it contains a NUL byte; save the text as UTF-8"));
    }
    Ok(())
}

/// Removes one final `\n` or `\r\n`, which editors and `echo` add to a password or a token.
pub fn without_final_newline(text: &str) -> &str {
    text.strip_suffix("\r\n").or_else(|| text.strip_suffix('\n')).unwrap_or(text)
}

/// Decodes a stream of any length into UTF-8.
///
/// It yields all text before a malformed sequence. Every later read fails with [`io::ErrorKind::InvalidData`].
/// The crate `encoding_rs_io` does not fit, because it replaces malformed UTF-16 silently.
pub struct Decoder<R> {
    source: BufReader<R>,
    decoder: encoding_rs::Decoder,
    /// Why the decoder last stopped, or `None` after the end of the source.
    state: Option<DecoderResult>,
    text: io::Cursor<String>,
    /// The number of the line in which `text` ends.
    line: usize,
}

impl<R: Read> Decoder<R> {
    /// Creates a decoder, which buffers its reads from `source`.
    pub fn new(source: R) -> Self {
        Self {
            source: BufReader::new(source),
            decoder: UTF_8.new_decoder(),
            state: Some(DecoderResult::InputEmpty),
            text: io::Cursor::new(String::with_capacity(BUFFER_BYTES)),
            line: 1,
        }
    }

    fn decode_next_chunk(&mut self) -> io::Result<()> {
        let bytes = self.source.fill_buf()?;
        let is_last = bytes.is_empty();
        self.text.set_position(0);
        let text = self.text.get_mut();
        text.clear();
        let (result, consumed) = self.decoder.decode_to_string_without_replacement(bytes, text, is_last);
        self.source.consume(consumed);
        self.line += text.matches('\n').count();
        self.state = Some(result).filter(|result| !is_last || *result != DecoderResult::InputEmpty);
        Ok(())
    }
}

impl<R: Read> BufRead for Decoder<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.text.fill_buf()?.is_empty() {
            match self.state {
                None => break,
                Some(DecoderResult::InputEmpty | DecoderResult::OutputFull) => self.decode_next_chunk()?,
                Some(DecoderResult::Malformed(..)) => {
                    let (line, encoding) = (self.line, self.decoder.encoding().name());
                    let why = format!("line {line} is not valid {encoding}; save the text as UTF-8");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, why));
                }
            }
        }
        self.text.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.text.consume(amount);
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Yields one byte per read, so that each character and each mark is split.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut buffer[..1])
        }
    }

    fn decode_in_every_way(bytes: &[u8]) -> Result<String, String> {
        let whole = read(bytes, MAX_CONTENT_BYTES).map_err(|error| error.to_string());
        assert_eq!(decode(bytes).map(Cow::into_owned).map_err(|error| error.to_string()), whole);
        assert_eq!(io::read_to_string(Decoder::new(Trickle(bytes))).map_err(|error| error.to_string()), whole);
        whole
    }

    #[test]
    fn each_encoding_gives_the_same_text() {
        for text in ["", "a", "größe = '🦀\u{feff}\u{fffd}'\r\n", &"語".repeat(BUFFER_BYTES)] {
            let marked = format!("\u{feff}{text}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(decode_in_every_way(bytes).unwrap(), text);
            }
        }
    }

    #[test]
    fn malformed_text_is_refused_with_its_line() {
        for (bytes, expected) in [
            (&b"a\ngr\xf6\xdfe\nb\n"[..], "line 2 is not valid UTF-8"),
            (b"a\xc3", "line 1 is not valid UTF-8"),
            (b"\xef\xbb", "line 1 is not valid UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2 is not valid UTF-16LE"),
            (b"\xfe\xff\xd8\x00\x00a", "line 1 is not valid UTF-16BE"),
        ] {
            let error = decode_in_every_way(bytes).unwrap_err();
            assert!(error.starts_with(expected), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn a_stream_yields_the_text_before_an_error_and_none_after_it() {
        let mut lines = Decoder::new(&b"good\n\xff\nlater\n"[..]).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "good");
        assert!(lines.next().unwrap().is_err() && lines.next().unwrap().is_err());
    }

    #[test]
    fn an_endless_source_is_refused_at_the_limit() {
        assert_eq!(read(io::repeat(b'a').take(1024), 1024).unwrap().len(), 1024);
        assert_eq!(read(io::repeat(b'a'), 1024).unwrap_err().to_string(), "it is larger than 1KiB");
    }

    #[test]
    fn only_one_final_newline_is_removed() {
        assert_eq!(["a", "a\n", "a\r\n", "a \n\n"].map(without_final_newline), ["a", "a", "a", "a \n"]);
    }
}
