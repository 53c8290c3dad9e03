//! Tests of the client over connections in memory, in virtual time.

use std::cell::RefCell;

use muster_cluster::runtime::OpenError;
use serde::Deserialize;
use tokio::io::{AsyncReadExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};

use super::*;

const HEARTBEAT: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Ask {
    Ping,
    Read(Vec<u8>),
    Write,
}

impl Request for Ask {
    type Response = u64;

    fn ping() -> Self {
        Self::Ping
    }

    fn is_repeatable(&self) -> bool {
        *self != Self::Write
    }
}

type Near = SplitStream<ReadHalf<DuplexStream>, WriteHalf<DuplexStream>>;
type Far = (FrameReader<ReadHalf<DuplexStream>>, WriteHalf<DuplexStream>);
type Dialling = BoxFuture<'static, Result<&'static str, ConnectError>>;

fn connection() -> (Near, Far) {
    let (near, far) = duplex(1024);
    let (reader, writer) = split(near);
    let (far_reader, far_writer) = split(far);
    (SplitStream { reader: FrameReader::new(reader), writer }, (FrameReader::new(far_reader), far_writer))
}

fn job(request: Ask) -> (Job<Ask>, oneshot::Receiver<Result<u64, RpcError>>) {
    let (answer, answered) = oneshot::channel();
    (Job::new(request, answer), answered)
}

fn read() -> Ask {
    Ask::Read(Vec::new())
}

fn long() -> Ask {
    Ask::Read(vec![0; 100_000])
}

fn unreachable() -> Dialling {
    Box::pin(async { Err(ConnectError::Unreachable(TransportError::ClosedDuringGreeting)) })
}

/// For a peer that must not be dialled anew.
fn alive() -> Dialling {
    panic!("it lives")
}

async fn answer(writer: &mut (impl AsyncWrite + Unpin), number: u64, response: u64) {
    let mut buffer = BytesMut::new();
    frame::encode_frame(&mut buffer, number, &response).unwrap();
    writer.write_all(&buffer).await.unwrap();
}

/// Sends the requests over a connection until it ends. Returns the result, and the requests without a response.
async fn run_until_end<'d, S>(
    near: &mut SplitStream<impl AsyncRead + Unpin, impl AsyncWrite + Unpin>,
    requests: Vec<Job<Ask>>,
    redial: impl Fn() -> BoxFuture<'d, Result<S, ConnectError>>,
) -> (io::Result<Option<S>>, InFlight<Ask>) {
    let (_jobs, mut queue) = mpsc::channel(1);
    let mut unanswered = InFlight::new();
    let ended = drive_connection(near, requests, &mut queue, &mut unanswered, HEARTBEAT, redial).await;
    (ended, unanswered)
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_pinged_dialled_and_given_up() {
    let (mut near, mut far) = connection();
    let (asked, _answered) = job(read());
    let began = Instant::now();
    let dials = RefCell::new(Vec::new());
    let redial = || {
        dials.borrow_mut().push(began.elapsed());
        unreachable()
    };
    let (ended, unanswered) = run_until_end(&mut near, vec![asked], redial).await;
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!((began.elapsed(), unanswered.len()), (SILENCE_TIMEOUT, 1));
    assert_eq!(dials.borrow()[..2], [HEARTBEAT * 2, HEARTBEAT * 4], "again and again, with pauses");
    drop(near);
    assert_eq!(far.0.next_frame::<Ask>().await.unwrap(), Some((0, read())));
    assert_eq!(far.0.next_frame::<Ask>().await.unwrap(), Some((PING_FRAME_NUMBER, Ask::Ping)));
    assert_eq!(far.0.next_frame::<Ask>().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_slow_response_is_awaited_while_pings_are_answered() {
    let (mut near, mut far) = connection();
    let (asked, answered) = job(read());
    let peer = async {
        assert_eq!(far.0.next_frame::<Ask>().await.unwrap(), Some((0, read())));
        for _ in 0..5 {
            let Some((number, Ask::Ping)) = far.0.next_frame::<Ask>().await.unwrap() else { panic!("no ping") };
            answer(&mut far.1, number, 0).await;
        }
        answer(&mut far.1, 0, 7).await;
        assert_eq!(answered.await.unwrap().unwrap(), 7);
    };
    tokio::select! {
        () = peer => {}
        (ended, _) = run_until_end(&mut near, vec![asked], alive) => panic!("{ended:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn responses_are_heard_while_a_long_request_is_sent() {
    let (near, (_, mut writer)) = connection();
    let (slow_writer, mut slow) = duplex(1024);
    let mut near = SplitStream { reader: near.reader, writer: slow_writer };
    let (short, answered) = job(read());
    let (long, _answered) = job(long());
    let peer = async {
        let mut part = [0; 1024];
        slow.read_exact(&mut part).await.unwrap();
        answer(&mut writer, 0, 7).await;
        assert_eq!(answered.await.unwrap().unwrap(), 7);
    };
    tokio::select! {
        () = peer => {}
        (ended, _) = run_until_end(&mut near, vec![short, long], unreachable) => panic!("{ended:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_takes_nothing_of_a_request_is_given_up() {
    let (mut near, _far) = connection();
    let (asked, _answered) = job(long());
    let began = Instant::now();
    let (ended, _) = run_until_end(&mut near, vec![asked], unreachable).await;
    assert_eq!((ended.unwrap_err().kind(), began.elapsed()), (io::ErrorKind::TimedOut, SILENCE_TIMEOUT));
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_takes_no_response_is_given_up() {
    let (near, mut far) = duplex(16);
    let mut requests = BytesMut::new();
    (0..3).for_each(|number| frame::encode_frame(&mut requests, number, &Ask::Ping).unwrap());
    let began = Instant::now();
    let serving = serve_requests(split(near), |_: Ask| std::future::ready(7));
    let (served, _) = tokio::join!(serving, far.write_all(&requests));
    assert_eq!((served.unwrap_err().kind(), began.elapsed()), (io::ErrorKind::TimedOut, SILENCE_TIMEOUT));
}

#[tokio::test(start_paused = true)]
async fn a_peer_has_time_to_answer_after_a_long_request() {
    let (near, far) = duplex(1024);
    let (reader, writer) = split(near);
    let (mut far_reader, mut far_writer) = split(far);
    let mut near = SplitStream { reader: FrameReader::new(reader), writer };
    let mut frame = BytesMut::new();
    let mut part = [0; 1024];
    frame::encode_frame(&mut frame, 0, &long()).unwrap();
    let (asked, answered) = job(long());
    let peer = async {
        for taken in frame.chunks(part.len()) {
            sleep(HEARTBEAT / 10).await;
            far_reader.read_exact(&mut part[..taken.len()]).await.unwrap();
        }
        sleep(HEARTBEAT / 2).await;
        answer(&mut far_writer, 0, 7).await;
        assert_eq!(answered.await.unwrap().unwrap(), 7);
        assert!(far_reader.read(&mut part).now_or_never().is_none(), "it was pinged");
    };
    tokio::select! {
        () = peer => {}
        (ended, _) = run_until_end(&mut near, vec![asked], alive) => panic!("{ended:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_fresh_connection_takes_over_repeatable_requests() {
    let (mut near, mut far) = connection();
    let (read, mut was_read) = job(read());
    let (write, written) = job(Ask::Write);
    let began = Instant::now();
    let redial = || -> Dialling { Box::pin(async { Ok("fresh") }) };
    let (ended, mut unanswered) = run_until_end(&mut near, vec![read, write], redial).await;
    assert_eq!((ended.unwrap(), began.elapsed()), (Some("fresh"), HEARTBEAT * 2));
    let again = take_repeatable_requests(&mut unanswered);
    assert!(matches!(&again[..], [Job { request: Ask::Read(_), .. }]), "{again:?}");
    let rest = tokio::spawn(drain_responses(near, unanswered));
    answer(&mut far.1, 0, 6).await;
    answer(&mut far.1, 1, 7).await;
    assert_eq!(written.await.unwrap().unwrap(), 7, "the old connection still answers the others");
    assert!(was_read.try_recv().is_err());
    rest.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn what_a_replaced_connection_never_answers_is_lost() {
    let (near, _far) = connection();
    let (write, written) = job(Ask::Write);
    let began = Instant::now();
    let unanswered = InFlight::<Ask>::from([(
        0,
        SentRequest { at: Instant::now(), responder: write.responder, request_to_resend: None },
    )]);
    drain_responses(near, unanswered).await;
    assert!(matches!(written.await.unwrap(), Err(RpcError::Lost(_))));
    assert_eq!(began.elapsed(), SILENCE_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_times_out_before_it_is_sent_is_never_sent() {
    let (jobs, mut queue) = mpsc::channel(1);
    let answer = PendingResponse::new(&jobs, Ask::Write, SendGate::default()).wait_with_timeout(SILENCE_TIMEOUT).await;
    drop(jobs);
    assert!(matches!(answer, Err(RpcError::Unsent(_))), "{answer:?}");
    let (mut near, mut far) = connection();
    let ended = drive_connection(&mut near, Vec::new(), &mut queue, &mut InFlight::new(), HEARTBEAT, alive).await;
    assert_eq!(ended.unwrap(), None);
    drop(near);
    assert_eq!(far.0.next_frame::<Ask>().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_host_that_refuses_ends_the_wait() {
    let (mut near, _far) = connection();
    let (asked, _answered) = job(read());
    let began = Instant::now();
    let address = "127.0.0.1:1".parse().unwrap();
    let redial = || -> Dialling { Box::pin(async move { Err(OpenError::ConnectionRefused { address }.into()) }) };
    let (ended, _) = run_until_end(&mut near, vec![asked], redial).await;
    assert_eq!((ended.unwrap_err().kind(), began.elapsed()), (io::ErrorKind::ConnectionReset, HEARTBEAT * 2));
}
