//! The entry points of the fuzzers for encrypted streams.

use std::sync::LazyLock;
use std::task::Waker;

use snow::StatelessTransportState;

use super::*;

const CLUSTER: ClusterHash = ClusterHash::from_bits(7);

static KEY: LazyLock<Key> = LazyLock::new(|| Key::new([7; crate::keyring::KEY_LEN]));

/// The dialler's and the acceptor's state after a Noise handshake. All runs share this state, because a handshake takes
/// a hundred times as long as encrypting a record.
static ENDS: LazyLock<[Arc<StatelessTransportState>; 2]> = LazyLock::new(|| {
    let agree = || -> Result<_, HandshakeError> {
        let mut dialler = noise_builder(&KEY, &[])?.build_initiator().map_err(to_decryption_error)?;
        let mut acceptor = noise_builder(&KEY, &[])?.build_responder().map_err(to_decryption_error)?;
        let mut message = [0; 128];
        let mut payload = [0; 128];
        let n = dialler.write_message(&[], &mut message).map_err(to_decryption_error)?;
        acceptor.read_message(&message[..n], &mut payload).map_err(to_decryption_error)?;
        let n = acceptor.write_message(&[], &mut message).map_err(to_decryption_error)?;
        dialler.read_message(&message[..n], &mut payload).map_err(to_decryption_error)?;
        let end =
            |noise: HandshakeState| noise.into_stateless_transport_mode().map(Arc::new).map_err(to_decryption_error);
        Ok([end(dialler)?, end(acceptor)?])
    };
    agree().unwrap_or_else(|error| panic!("handshake failed: {error}"))
});

/// Parses `data` as the first handshake message of a stream, and checks that it decrypts only with the right key.
pub(crate) fn fuzz_stream_handshake(data: &[u8]) {
    let mut first = [0; FIRST_MESSAGE_LEN];
    let len = data.len().min(FIRST_MESSAGE_LEN);
    first[..len].copy_from_slice(&data[..len]);
    let Ok(name) = Responder::parse_key_name(&first, CLUSTER) else { return };
    // Try to decrypt even if the key name is wrong. The name protects nothing, because an attacker can read it on the
    // wire.
    let opened = Responder::decrypt_preface(&first, &KEY);
    if name != KEY.name() {
        assert!(opened.is_err(), "decrypted a handshake that names a different key");
    }
    if let Ok((_, preface)) = opened {
        let _ = Preface::decode(&preface);
    }
}

/// A reader that returns a few bytes at a time, and returns `Pending` on every second call.
struct ChunkedReader<'a> {
    left: &'a [u8],
    piece: usize,
    is_ready: bool,
}

impl AsyncRead for ChunkedReader<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.is_ready = !self.is_ready;
        if !self.is_ready && !self.left.is_empty() {
            return Poll::Pending;
        }
        let (next, left) = self.left.split_at(self.piece.min(self.left.len()).min(out.remaining()));
        out.put_slice(next);
        self.left = left;
        Poll::Ready(Ok(()))
    }
}

/// Reads to the end or to an error. Returns the decrypted bytes and the result.
fn read_to_end_in_chunks(opener: &mut RecordReader, left: &[u8], piece: usize) -> (Vec<u8>, io::Result<()>) {
    let mut bytes = ChunkedReader { left, piece, is_ready: false };
    let mut context = Context::from_waker(Waker::noop());
    let mut out = Vec::new();
    let mut room = vec![0; piece];
    loop {
        let mut buffer = ReadBuf::new(&mut room);
        match opener.poll_read(&mut bytes, &mut context, &mut buffer) {
            Poll::Pending => {}
            Poll::Ready(Err(error)) => return (out, Err(error)),
            Poll::Ready(Ok(())) if buffer.filled().is_empty() => return (out, Ok(())),
            Poll::Ready(Ok(())) => out.extend_from_slice(buffer.filled()),
        }
    }
}

/// Checks three properties: records arrive intact however the stream is split into reads, a modified record causes an
/// error instead of being delivered, and arbitrary bytes never decrypt.
pub(crate) fn fuzz_stream_records(data: &[u8]) {
    let [size, piece, at_low, at_high, change, body @ ..] = data else { return };
    let [dialler, acceptor] = &*ENDS;
    let piece = usize::from(*piece) * 5 + 1;
    let opener = || Channel::new(RecordProtection::Encryption(Arc::clone(acceptor))).opener;
    let (forged, end) = read_to_end_in_chunks(&mut opener(), body, piece);
    assert!(forged.is_empty() && end.is_err(), "decrypted a forged record");

    let mut sealer = Channel::new(RecordProtection::Encryption(Arc::clone(dialler))).sealer;
    for record in body.chunks(usize::from(*size) + 1) {
        sealer.queue_record(record).unwrap_or_else(|error| panic!("{error}"));
    }
    sealer.queue_final_record().unwrap_or_else(|error| panic!("{error}"));
    let mut sealed = std::mem::take(&mut sealer.out);
    let (out, end) = read_to_end_in_chunks(&mut opener(), &sealed, piece);
    assert!(out == body && end.is_ok(), "{end:?}");

    let at = usize::from(u16::from_le_bytes([*at_low, *at_high])) % sealed.len();
    if *change == 0 {
        sealed.truncate(at);
    } else {
        sealed[at] ^= change;
    }
    let (out, end) = read_to_end_in_chunks(&mut opener(), &sealed, piece);
    assert!(body.starts_with(&out) && end.is_err(), "byte {at} was changed ({change}) without an error");
}
