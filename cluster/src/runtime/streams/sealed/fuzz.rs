//! The entry points of the fuzzers for encrypted streams.

use std::sync::LazyLock;
use std::task::Waker;

use snow::StatelessTransportState;

use super::*;

const CLUSTER: ClusterHash = ClusterHash::from_bits(7);

static KEY: LazyLock<Key> = LazyLock::new(|| Key::new([7; crate::keyring::KEY_LEN]));

/// The two ends of a handshake. It takes a hundred times as long as a record, so all runs share it.
static ENDS: LazyLock<[Arc<StatelessTransportState>; 2]> = LazyLock::new(|| {
    let agree = || -> Result<_, HandshakeError> {
        let mut dialler = noise_builder(&KEY, &[])?.build_initiator().map_err(bad_seal)?;
        let mut acceptor = noise_builder(&KEY, &[])?.build_responder().map_err(bad_seal)?;
        let mut message = [0; 128];
        let mut payload = [0; 128];
        let n = dialler.write_message(&[], &mut message).map_err(bad_seal)?;
        acceptor.read_message(&message[..n], &mut payload).map_err(bad_seal)?;
        let n = acceptor.write_message(&[], &mut message).map_err(bad_seal)?;
        dialler.read_message(&message[..n], &mut payload).map_err(bad_seal)?;
        let end = |noise: HandshakeState| noise.into_stateless_transport_mode().map(Arc::new).map_err(bad_seal);
        Ok([end(dialler)?, end(acceptor)?])
    };
    agree().unwrap_or_else(|error| panic!("the handshake fails: {error}"))
});

/// Handles the first bytes of a stream. They decrypt only with the right key.
pub(crate) fn head(data: &[u8]) {
    let mut first = [0; FIRST];
    let len = data.len().min(FIRST);
    first[..len].copy_from_slice(&data[..len]);
    let Ok(name) = Responder::key_name(&first, CLUSTER) else { return };
    // Decrypts even with a wrong name, because an attacker can read the right one on the wire.
    let opened = Responder::open(&first, &KEY);
    if name != KEY.name() {
        assert!(opened.is_err(), "it decrypts with another key");
    }
    if let Ok((_, preface)) = opened {
        let _ = Preface::decode(&preface);
    }
}

/// A reader that returns a few bytes at a time, and nothing every other time.
struct Pieces<'a> {
    left: &'a [u8],
    piece: usize,
    is_ready: bool,
}

impl AsyncRead for Pieces<'_> {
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
fn read(opener: &mut Opener, left: &[u8], piece: usize) -> (Vec<u8>, io::Result<()>) {
    let mut bytes = Pieces { left, piece, is_ready: false };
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

/// Checks that records arrive unchanged in pieces of any size, that a changed byte ends the stream before its record,
/// and that arbitrary bytes do not decrypt.
pub(crate) fn records(data: &[u8]) {
    let [size, piece, at_low, at_high, change, body @ ..] = data else { return };
    let [dialler, acceptor] = &*ENDS;
    let piece = usize::from(*piece) * 5 + 1;
    let opener = || Channel::new(Guard::Seal(Arc::clone(acceptor))).opener;
    let (forged, end) = read(&mut opener(), body, piece);
    assert!(forged.is_empty() && end.is_err(), "arbitrary bytes decrypt");

    let mut sealer = Channel::new(Guard::Seal(Arc::clone(dialler))).sealer;
    for record in body.chunks(usize::from(*size) + 1) {
        sealer.seal(record).unwrap_or_else(|error| panic!("{error}"));
    }
    sealer.queue_final_record().unwrap_or_else(|error| panic!("{error}"));
    let mut sealed = std::mem::take(&mut sealer.out);
    let (out, end) = read(&mut opener(), &sealed, piece);
    assert!(out == body && end.is_ok(), "{end:?}");

    let at = usize::from(u16::from_le_bytes([*at_low, *at_high])) % sealed.len();
    if *change == 0 {
        sealed.truncate(at);
    } else {
        sealed[at] ^= change;
    }
    let (out, end) = read(&mut opener(), &sealed, piece);
    assert!(body.starts_with(&out) && end.is_err(), "byte {at} was changed ({change}) without an error");
}
