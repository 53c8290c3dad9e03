//! Workarounds for gRPC clients that send an invalid `:authority`. h2 resets such a stream, and has no option to allow
//! it. gRPC does not need the field, so the server changes it in place before h2 reads it.
//!
//! gRPC's C core, which serves C++, Python, Ruby and PHP, sends its whole target, such as `10.0.0.1:8050,10.0.0.2:8050`.
//! It spells out the name and the value, so the server overwrites the offending characters. A valid value is never
//! changed, so a web page cannot use this to pass for an allowed host.
//!
//! etcd's Go client 3.5.0, as in CoreDNS 1.8.4, sends `#initially=[...]`, which may be Huffman-coded. So the server
//! renames the field to `host`. In the HPACK encoding (RFC 7541), the renaming changes a single byte. A regular header
//! must not precede a pseudo-header, so the field is renamed only if the headers are in Go's order, where `:authority`
//! is the last pseudo-header. Because `host` is a shorter name, the server's dynamic table evicts old entries later
//! than the client's does. That is harmless, since every entry keeps the same index on both sides.

use crate::connection::untrusted;

/// The HPACK bytes for a literal field with incremental indexing, whose name comes from the static table.
const AUTHORITY: u8 = 0x40 | 1;
const HOST: u8 = 0x40 | 38;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
/// The maximum number of header fields that h2 stores for one request: it stops at 64 KiB, and counts at least 32 bytes
/// for each field.
const MAX_FIELDS: u64 = 2_048;
/// The mask for the PADDED and PRIORITY flags of a HEADERS frame. Either flag shifts the header fields within the
/// payload, so such frames are left unchanged.
const PADDED_OR_PRIORITY: u8 = 0x28;
/// How many bytes of a HEADERS payload are searched for `:authority`. In Go's field order, it follows only the method,
/// the scheme and the path.
const MAX_SEARCH_BYTES: usize = 131;

/// The name `:authority` as an HPACK literal.
const LITERAL_NAME: &[u8] = b"\x0a:authority";

/// Scans the bytes that an HTTP/2 client sends, and makes the `:authority` header acceptable in place.
#[derive(Debug)]
pub(crate) struct AuthorityRenamer {
    /// How many bytes of the current frame remain to be skipped without inspection.
    skip: usize,
    /// The bytes of the current frame that have been inspected so far.
    frame: Vec<u8>,
    /// The literal value at the start of the skipped bytes.
    value: LiteralValue,
}

/// The unread part of an `:authority` value.
#[derive(Debug, Default)]
struct LiteralValue {
    left: usize,
    part: Part,
}

#[derive(Debug, Clone, Copy, Default)]
enum Part {
    #[default]
    Start,
    Ipv6Address,
    Host,
    Port,
}

impl LiteralValue {
    /// Replaces each character of the value in `bytes` that cannot be where it is.
    fn repair(&mut self, bytes: &mut [u8]) {
        for byte in bytes.iter_mut().take(self.left) {
            self.left -= 1;
            (*byte, self.part) = match (self.part, *byte) {
                (Part::Start, b'[') => (b'[', Part::Ipv6Address),
                (Part::Ipv6Address, b']') => (b']', Part::Host),
                (Part::Ipv6Address, b':' | b'%') => (*byte, Part::Ipv6Address),
                (Part::Start | Part::Host, b':') => (b':', Part::Port),
                (part, byte) => {
                    let is_valid = byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=".contains(&byte);
                    (if is_valid { byte } else { b'!' }, if matches!(part, Part::Start) { Part::Host } else { part })
                }
            };
        }
    }
}

impl AuthorityRenamer {
    /// Creates a renamer for a connection whose first frame starts after `skip` more bytes.
    pub(crate) fn with_first_frame_at(skip: usize) -> Self {
        Self { skip, frame: Vec::new(), value: LiteralValue::default() }
    }

    /// Changes `:authority` within `bytes`, the next bytes read from the connection. Returns an estimate of the memory
    /// that h2 will need for the header frames that begin in these bytes.
    pub(crate) fn rename_authority(&mut self, mut bytes: &mut [u8]) -> u64 {
        let mut cost = 0;
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            self.value.repair(&mut bytes[..skipped]);
            let Some((byte, rest)) = bytes[skipped..].split_first_mut() else { return cost };
            bytes = rest;
            if *byte == AUTHORITY && is_authority_field_next(&self.frame) {
                *byte = HOST;
            }
            self.frame.push(*byte);
            if let [high, middle, low, kind, flags, _, _, _, _, ref payload @ ..] = self.frame[..] {
                let left = u32::from_be_bytes([0, high, middle, low]) as usize - payload.len();
                if payload.is_empty() && matches!(kind, HEADERS | CONTINUATION) {
                    cost += untrusted::STREAM_COST + untrusted::HEADER_BYTE_COST * (left as u64).min(MAX_FIELDS);
                }
                let value = literal_value_length(payload);
                let is_searchable = kind == HEADERS && flags & PADDED_OR_PRIORITY == 0;
                if left == 0 || !is_searchable || value.is_some() || payload.len() > MAX_SEARCH_BYTES {
                    self.value = LiteralValue { left: value.unwrap_or(0).min(left), part: Part::Start };
                    self.skip = left;
                    self.frame.clear();
                }
            }
        }
    }
}

/// Whether the HEADERS frame so far contains exactly `:method: POST`, a scheme and a path, so that Go's client sends
/// `:authority` next. The path is an HPACK index or a literal of up to 126 bytes.
fn is_authority_field_next(frame: &[u8]) -> bool {
    let Some([0x83, 0x86 | 0x87, path @ ..]) = frame.get(9..) else { return false };
    match path {
        [0x80..=0xfe] | [0xff, 0..=0x7f] => true,
        [0x44 | 0x45, length, text @ ..] => text.len() < 0x7f && text.len() == usize::from(length & 0x7f),
        _ => false,
    }
}

/// If `payload` ends just before the value of a literal `:authority` without Huffman coding, returns that value's length.
fn literal_value_length(payload: &[u8]) -> Option<usize> {
    let follows_name = |before: &[u8]| before.ends_with(LITERAL_NAME);
    match payload {
        [before @ .., length @ 0..0x7f] if follows_name(before) => Some(usize::from(*length)),
        [before @ .., 0x7f, low @ 0..0x80] if follows_name(before) => Some(0x7f + usize::from(*low)),
        [before @ .., 0x7f, low @ 0x80..=0xff, high @ 0..0x80] if follows_name(before) => {
            Some(0x7f + usize::from(low & 0x7f) + (usize::from(*high) << 7))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, (payload.len() >> 8) as u8, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    const FIRST: &[u8] = b"\x83\x86\x45\x02/A\x41\x0e#initially=[a]";

    /// Three calls of Go's client.
    fn calls() -> Vec<u8> {
        [
            frame(4, 0, 0, b""),
            frame(HEADERS, 4, 1, FIRST),
            // A body that looks like headers.
            frame(0, 1, 1, FIRST),
            // Both fields come from the table, and then only the path does.
            frame(HEADERS, 5, 3, b"\x83\x86\xbf\xbe"),
            frame(HEADERS, 5, 5, b"\x83\x86\xbf\x41\x01#"),
        ]
        .concat()
    }

    /// The same rule for whole frames.
    fn renamed_slowly(bytes: &[u8]) -> Vec<u8> {
        let mut bytes = bytes.to_vec();
        let mut start = 0;
        while let Some(&[high, middle, low, kind, flags]) = bytes.get(start..start + 5) {
            let end = start + 9 + u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == HEADERS && flags & PADDED_OR_PRIORITY == 0 {
                for at in start..end.min(bytes.len()) {
                    if bytes[at] == AUTHORITY && is_authority_field_next(&bytes[start..at]) {
                        bytes[at] = HOST;
                    }
                }
            }
            start = end;
        }
        bytes
    }

    /// `MUSTER_FUZZ=10000000 cargo test --release -p muster-listener --lib fuzz` runs it for longer.
    #[test]
    fn fuzzed_frames_are_renamed_alike_in_any_pieces() {
        let target = |sent: &[u8]| {
            let expected = renamed_slowly(sent);
            for piece in [1, 10, usize::MAX] {
                let mut bytes = sent.to_vec();
                let mut renamer = AuthorityRenamer::with_first_frame_at(0);
                for piece in bytes.chunks_mut(piece) {
                    renamer.rename_authority(piece);
                    assert!(renamer.frame.len() <= 9 + MAX_SEARCH_BYTES);
                }
                assert_eq!(bytes, expected);
            }
        };
        let longest_path = [b"\x83\x87\x44\x7e", &[b'/'; 126][..], b"\x41\x01#", &[0x41; 20]].concat();
        let samples = vec![calls(), [frame(HEADERS, 4, 1, &longest_path), calls()].concat()];
        muster_test_support::fuzz::run_all(&[("frames", target)], |_| samples.clone(), |_| 10_000);
    }

    #[tokio::test]
    async fn a_list_of_addresses_is_accepted_and_a_valid_authority_is_unchanged() {
        let long = "10.0.0.1:8050,".repeat(20);
        for (authority, length, expected) in [
            ("evil.example:80", &[15][..], "evil.example:80"),
            ("[fe80::1%25a]:80", &[16], "[fe80::1%25a]:80"),
            ("a:1,b:2", &[7], "a:1,b!2"),
            ("a:1%2Cb:2", &[9], "a:1!2Cb!2"),
            ("[::1]:1,[::1]:2", &[15], "[::1]:1,!!!1!!2"),
            (&long[..140], &[0x7f, 13], &long[..140].replace(':', "!").replacen('!', ":", 1)),
            (&long, &[0x7f, 0x99, 1], &long.replace(':', "!").replacen('!', ":", 1)),
        ] {
            let head = [b"\x40\x05:path\x02/A\x40", LITERAL_NAME, length, authority.as_bytes(), b"\x83\x86"].concat();
            let frames = [frame(4, 0, 0, b""), frame(HEADERS, 5, 1, &head)].concat();
            for piece in [1, usize::MAX] {
                let mut bytes = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frames[..]].concat();
                let mut renamer = AuthorityRenamer::with_first_frame_at(24);
                for piece in bytes.chunks_mut(piece) {
                    renamer.rename_authority(piece);
                }
                let (mut client, server) = tokio::io::duplex(1024);
                client.write_all(&bytes).await.unwrap();
                let mut connection = h2::server::handshake(server).await.unwrap();
                let accepted = tokio::time::timeout(std::time::Duration::from_secs(10), connection.accept());
                let (request, _respond) = accepted.await.unwrap().unwrap().unwrap();
                assert_eq!(request.uri().authority().unwrap(), expected);
            }
        }
    }

    #[tokio::test]
    async fn calls_with_an_invalid_authority_arrive_unchanged() {
        let sent = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), calls()].concat();
        for piece in [1, 7, sent.len()] {
            let mut bytes = sent.clone();
            let mut renamer = AuthorityRenamer::with_first_frame_at(24);
            for piece in bytes.chunks_mut(piece) {
                renamer.rename_authority(piece);
            }
            let (mut client, server) = tokio::io::duplex(1024);
            client.write_all(&bytes).await.unwrap();
            let mut connection = h2::server::handshake(server).await.unwrap();
            for body in [FIRST, b"", b""] {
                let accepted = tokio::time::timeout(std::time::Duration::from_secs(10), connection.accept());
                let (mut request, _respond) = accepted.await.unwrap().unwrap().unwrap();
                assert_eq!(request.uri().path(), "/A");
                assert_eq!(request.body_mut().data().await.transpose().unwrap().unwrap_or_default(), body);
            }
        }
    }
}
