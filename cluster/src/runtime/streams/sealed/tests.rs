//! Tests of the handshake and the records.

use tokio::io::{DuplexStream, duplex};
use uuid::Uuid;

use super::*;
use crate::swim::wire::{Refusal, StreamKind};

const CLUSTER: ClusterHash = ClusterHash::from_bits(7);

fn key() -> Key {
    Key::new([1; 32])
}

fn preface() -> Preface {
    Preface::new(StreamKind::Application(20), CLUSTER, Uuid::from_u128(1), None)
}

fn accepting_answer() -> [u8; PrefaceResponse::LEN] {
    preface().build_response(CLUSTER, Uuid::from_u128(2)).encode()
}

/// The acceptor's side of the handshake.
async fn accept(
    mut there: DuplexStream,
    key: &Key,
    response: [u8; PrefaceResponse::LEN],
) -> io::Result<(Channel, DuplexStream)> {
    let mut first = [0; FIRST_MESSAGE_LEN];
    there.read_exact(&mut first).await?;
    if Responder::parse_key_name(&first, CLUSTER)? != key.name() {
        return Err(HandshakeError::UnknownKey.into());
    }
    let (responder, bytes) = Responder::decrypt_preface(&first, key)?;
    assert_eq!(Preface::decode(&bytes).map_err(io::Error::other)?, preface());
    Ok((responder.finish_handshake(&mut there, &response).await?, there))
}

async fn pair() -> ((Channel, DuplexStream), (Channel, DuplexStream)) {
    let (mut here, there) = duplex(1 << 20);
    let dialler = key();
    let acceptor = key();
    let preface = preface();
    let accepting = accept(there, &acceptor, accepting_answer());
    let (dialled, accepted) = tokio::join!(run_initiator_handshake(&mut here, &dialler, &preface), accepting);
    ((dialled.unwrap().1, here), accepted.unwrap())
}

/// Encrypts each slice as a record.
fn records(channel: &mut Channel, all: &[&[u8]]) -> Vec<Vec<u8>> {
    let seal = |bytes: &&[u8]| {
        channel.sealer.queue_record(bytes).unwrap();
        std::mem::take(&mut channel.sealer.out)
    };
    all.iter().map(seal).collect()
}

/// Decrypts everything until the end.
async fn read(opener: &mut RecordReader, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = bytes;
    let mut out = Vec::new();
    loop {
        let mut chunk = [0; 7];
        let n = std::future::poll_fn(|context| {
            let mut buffer = ReadBuf::new(&mut chunk);
            let read = ready!(opener.poll_read(&mut bytes, context, &mut buffer));
            Poll::Ready(read.map(|()| buffer.filled().len()))
        });
        match n.await? {
            0 => return Ok(out),
            n => out.extend_from_slice(&chunk[..n]),
        }
    }
}

#[tokio::test]
async fn a_handshake_needs_the_same_key_on_both_sides() {
    let ((mut here, _), (mut there, _)) = pair().await;
    let sent = records(&mut here, &[b"one", b"two", b""]).concat();
    assert_eq!(read(&mut there.opener, &sent).await.unwrap(), b"onetwo");
    let sent = records(&mut there, &[b"back", b""]).concat();
    assert_eq!(read(&mut here.opener, &sent).await.unwrap(), b"back");

    let (mut here, there) = duplex(1024);
    let other = Key::new([2; 32]);
    let preface = preface();
    let mine = key();
    let (dialled, accepted) =
        tokio::join!(run_initiator_handshake(&mut here, &other, &preface), accept(there, &mine, accepting_answer()));
    assert_eq!(dialled.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    assert_eq!(accepted.unwrap_err().to_string(), HandshakeError::UnknownKey.to_string());
}

#[tokio::test]
async fn a_refusal_is_encrypted_and_needs_no_proof() {
    let (mut here, there) = duplex(1024);
    let refusal = PrefaceResponse::new_refusal(Refusal::Busy, Uuid::from_u128(2)).encode();
    let key = key();
    let preface = preface();
    let (dialled, accepted) =
        tokio::join!(run_initiator_handshake(&mut here, &key, &preface), accept(there, &key, refusal));
    assert_eq!(PrefaceResponse::decode(&dialled.unwrap().0).unwrap().result, Err(Refusal::Busy));
    assert!(accepted.is_ok());
}

#[tokio::test]
async fn a_replayed_handshake_fails() {
    let (mut here, mut there) = duplex(1 << 16);
    let key = key();
    let preface = preface();
    let mut first = [0; FIRST_MESSAGE_LEN];
    {
        let dialling = run_initiator_handshake(&mut here, &key, &preface);
        tokio::select! {
            _ = dialling => panic!("there is no acceptor"),
            read = there.read_exact(&mut first) => read.unwrap(),
        };
    }
    // An attacker sends the recorded message again. The acceptor answers, but the attacker has no valid proof.
    let (mut attacker, there) = duplex(1 << 16);
    attacker.write_all(&first).await.unwrap();
    attacker.write_all(&[16, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16]).await.unwrap();
    let error = accept(there, &key, accepting_answer()).await.unwrap_err();
    assert_eq!(error.to_string(), HandshakeError::DecryptionFailed.to_string());
    // A flipped bit prevents even the answer.
    for at in 0..FIRST_MESSAGE_LEN {
        let mut changed = first;
        changed[at] ^= 4;
        let opened = Responder::parse_key_name(&changed, CLUSTER)
            .map(|name| name == key.name() && Responder::decrypt_preface(&changed, &key).is_ok());
        assert!(!matches!(opened, Ok(true)), "byte {at}");
    }
}

#[tokio::test]
async fn a_changed_sequence_of_records_does_not_decrypt() {
    let receive = |bytes: Vec<u8>, back: bool| async move {
        let ((mut here, _), (mut there, _)) = pair().await;
        // Each handshake has new keys, so the records are made for each case.
        let sent = records(&mut here, &[b"one", b"two", b""]);
        let bytes: Vec<u8> = bytes.iter().flat_map(|at| sent[usize::from(*at)].clone()).collect();
        read(if back { &mut here.opener } else { &mut there.opener }, &bytes).await
    };
    assert_eq!(receive(vec![0, 1, 2], false).await.unwrap(), b"onetwo");
    for wrong in [vec![1, 0, 2], vec![0, 0, 1, 2], vec![0, 2], vec![1, 2], vec![2]] {
        let error = receive(wrong.clone(), false).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{wrong:?}");
    }
    assert_eq!(receive(vec![0, 1], false).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof, "truncated");
    assert_eq!(receive(vec![0, 1, 2], true).await.unwrap_err().kind(), io::ErrorKind::InvalidData, "sent back");
    for at in 0..19 + 2 {
        let ((mut here, _), (mut there, _)) = pair().await;
        let mut sent = records(&mut here, &[b"one", b""]).concat();
        sent[at] ^= 1;
        assert!(read(&mut there.opener, &sent).await.is_err(), "byte {at}");
    }
}

#[tokio::test]
async fn long_writes_are_split_into_records() {
    let ((mut here, mut near), (mut there, mut far)) = pair().await;
    let all: Vec<u8> = (0..300_000_u32).map(|n| (n % 251) as u8).collect();
    let mut rest = all.as_slice();
    let writing = async {
        while !rest.is_empty() {
            let (a, b) = rest.split_at(rest.len() / 3);
            let slices = [IoSlice::new(a), IoSlice::new(&[]), IoSlice::new(b)];
            let n = std::future::poll_fn(|context| here.sealer.poll_write(&mut near, context, &slices)).await?;
            rest = &rest[n..];
        }
        std::future::poll_fn(|context| here.sealer.poll_shutdown(&mut near, context)).await
    };
    let reading = async {
        let mut out = Vec::new();
        loop {
            let mut chunk = [0; 10_000];
            let n = std::future::poll_fn(|context| {
                let mut buffer = ReadBuf::new(&mut chunk);
                let read = ready!(there.opener.poll_read(&mut far, context, &mut buffer));
                Poll::Ready(read.map(|()| buffer.filled().len()))
            });
            match n.await? {
                0 => return io::Result::Ok(out),
                n => out.extend_from_slice(&chunk[..n]),
            }
        }
    };
    let (written, read) = tokio::join!(writing, reading);
    written.unwrap();
    assert!(read.unwrap() == all);
}

#[tokio::test]
async fn an_abandoned_write_is_repeated_or_ends_the_stream() {
    // The pipe holds 1,000 bytes, so the write does not finish at once.
    let abandoned = || async {
        let ((mut here, _), (there, _)) = pair().await;
        let (mut near, far) = duplex(1_000);
        let first = std::future::poll_fn(|context| {
            Poll::Ready(here.sealer.poll_write(&mut near, context, &[IoSlice::new(&[1; 3_000])]).is_pending())
        });
        assert!(first.await, "the pipe is full");
        (here.sealer, near, there.opener, far)
    };
    let write = async |sealer: &mut RecordWriter, near: &mut DuplexStream, bytes: &[u8]| {
        std::future::poll_fn(|context| sealer.poll_write(near, context, &[IoSlice::new(bytes)])).await
    };

    // The next writes have the same bytes, in other pieces. The peer receives them once.
    let (mut sealer, mut near, mut opener, mut far) = abandoned().await;
    let mut received = vec![0; 3_001];
    let writing = async {
        assert_eq!(write(&mut sealer, &mut near, &[1; 1_000]).await.unwrap(), 1_000);
        let rest = [[1_u8; 2_000].as_slice(), &[2]].concat();
        assert_eq!(write(&mut sealer, &mut near, &rest).await.unwrap(), 2_000);
        assert_eq!(write(&mut sealer, &mut near, &[2]).await.unwrap(), 1);
    };
    let reading = async {
        let mut from = 0;
        while from < received.len() {
            from += std::future::poll_fn(|context| {
                let mut buffer = ReadBuf::new(&mut received[from..]);
                let read = ready!(opener.poll_read(&mut far, context, &mut buffer));
                Poll::Ready(read.map(|()| buffer.filled().len()))
            })
            .await
            .unwrap();
        }
    };
    tokio::join!(writing, reading);
    assert_eq!(received, [[1_u8; 3_000].as_slice(), &[2]].concat());

    // The next write has other bytes. It fails, although the peer receives the first record.
    let (mut sealer, mut near, _opener, mut far) = abandoned().await;
    let drained = async {
        let mut record = [0; LENGTH_PREFIX_LEN + 3_000 + TAG];
        far.read_exact(&mut record).await.unwrap();
    };
    let (written, ()) = tokio::join!(write(&mut sealer, &mut near, &[2; 3_000]), drained);
    assert_eq!(written.unwrap_err().kind(), io::ErrorKind::InvalidInput);
    assert!(write(&mut sealer, &mut near, &[3]).await.is_err(), "later writes fail as well");
}

fn with_checksums() -> (Channel, Arc<Counters>) {
    let counters = Arc::new(Counters::default());
    (Channel::with_checksums(&counters), counters)
}

#[tokio::test]
async fn a_stream_without_keys_detects_a_truncated_record() {
    let (mut here, _) = with_checksums();
    let sent = records(&mut here, &[b"one", b"two"]).concat();
    let (mut there, counters) = with_checksums();
    assert_eq!(read(&mut there.opener, &sent).await.unwrap(), b"onetwo");
    for len in [1, 5, sent.len() - 1] {
        let end = read(&mut with_checksums().0.opener, &sent[..len]).await;
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::UnexpectedEof, "within a record");
    }
    assert_eq!(counters.snapshot(Default::default()).streams_corrupt, 0);
}

#[tokio::test]
async fn a_stream_without_keys_detects_every_flipped_bit() {
    let (mut here, _) = with_checksums();
    // The long record provides enough bytes even if a flipped bit increases a length.
    let sent = records(&mut here, &[b"first", b"second", &[7; 65_000]]).concat();
    let expected = [&b"firstsecond"[..], &[7; 65_000]].concat();
    // The first two records have 23 bytes.
    for bit in 0..23 * 8 {
        let mut flipped = sent.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let (mut there, counters) = with_checksums();
        let mut out = Vec::new();
        let mut bytes = &flipped[..];
        let end = loop {
            let mut chunk = vec![0; 4096];
            let n = std::future::poll_fn(|context| {
                let mut buffer = ReadBuf::new(&mut chunk);
                let read = ready!(there.opener.poll_read(&mut bytes, context, &mut buffer));
                Poll::Ready(read.map(|()| buffer.filled().len()))
            });
            match n.await {
                Ok(0) => break None,
                Ok(n) => out.extend_from_slice(&chunk[..n]),
                Err(error) => break Some(error.kind()),
            }
        };
        assert!(expected.starts_with(&out), "bit {bit}");
        assert_eq!(end, Some(io::ErrorKind::InvalidData), "bit {bit}");
        assert_eq!(counters.snapshot(Default::default()).streams_corrupt, 1, "bit {bit}");
    }
}

#[tokio::test]
async fn a_stream_without_keys_detects_lost_and_repeated_records() {
    let (mut here, _) = with_checksums();
    let sent = records(&mut here, &[b"one", b"two"]);
    for wrong in [vec![&sent[1]], vec![&sent[0], &sent[0]]] {
        let bytes: Vec<u8> = wrong.into_iter().flatten().copied().collect();
        let end = read(&mut with_checksums().0.opener, &bytes).await;
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}

#[tokio::test]
async fn streams_keep_their_layout() {
    let (mut here, mut there) = duplex(1 << 10);
    // Without a response, the handshake ends after its first message.
    there.shutdown().await.unwrap();
    assert!(run_initiator_handshake(&mut here, &key(), &preface()).await.is_err());
    let mut first = [0; FIRST_MESSAGE_LEN];
    there.read_exact(&mut first).await.unwrap();
    let plain = records(&mut Channel::with_checksums(&Arc::default()), &[b"first", b"second"]);
    let mut section = muster_test_support::formats::Section::new("Streams");
    section
        .bytes("two unencrypted records", plain.concat())
        .bytes("the header of an encrypted stream", &first[..HEADER_LEN])
        .text("its handshake", &format!("{PATTERN}, {FIRST_MESSAGE_LEN} and {SECOND_MESSAGE_LEN} bytes"));
    section.assert_reviewed();
}
