//! Clients that keep a connection and make no progress: the server closes each of them, and none keeps others out.
#![allow(clippy::unwrap_used, reason = "the helpers of a test may unwrap: a panic is its verdict")]

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use actix_web::web::{self, Bytes};
use actix_web::{HttpRequest, HttpResponse, rt};
use futures_util::{StreamExt, stream};
use muster_listener::{Limits, ResponseBudget};

const GOOD: &str = "GET /short HTTP/1.1\r\nHost: localhost\r\n\r\n";
/// More than the buffers of both sockets hold.
const LONG: usize = 32 << 20;
/// The limits below are a second or two.
const FOR_EVER: Duration = Duration::from_secs(20);

async fn endless(request: HttpRequest) -> HttpResponse {
    let pieces = stream::iter([vec![Bytes::from("first")]]).chain(stream::pending()).boxed_local();
    muster_listener::build_endless_response(&request, HttpResponse::Ok(), &ResponseBudget::new(LONG), pieces)
        .unwrap_or_else(|_| HttpResponse::ServiceUnavailable().body("first"))
}

/// Answers after twice the limit.
async fn late(request: HttpRequest) -> HttpResponse {
    muster_listener::disable_response_timeout(&request);
    rt::time::sleep(Duration::from_secs(4)).await;
    HttpResponse::Ok().finish()
}

fn served(connections_per_worker: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap();
    let limits = Limits {
        workers: Some(1),
        connections_per_worker,
        calls: 1 << 16,
        buffer_bytes: 128 << 20,
        reserved_files: 10,
        header_timeout: Duration::from_secs(1),
        keep_alive: Duration::from_secs(60),
        response_timeout: Duration::from_secs(2),
        max_pending_bytes: 4 << 20,
        stall_timeout: Duration::from_secs(2),
        linger: Duration::from_secs(1),
        shutdown_seconds: 1,
    };
    std::thread::spawn(move || {
        rt::System::new().block_on(async move {
            muster_listener::serve(listener, limits, Default::default(), |routes| {
                routes
                    .route("/short", web::get().to(|| async { HttpResponse::Ok().body("short") }))
                    .route("/long", web::get().to(|| async { HttpResponse::Ok().body(vec![b'x'; LONG]) }))
                    .route("/endless", web::get().to(endless))
                    .route("/late", web::get().to(late))
                    .route("/put", web::put().to(|_: Bytes| async { HttpResponse::Ok().finish() }))
                    .route("/refuse", web::put().to(HttpResponse::PayloadTooLarge));
            })
            .unwrap()
            .0
            .await
            .unwrap();
        });
    });
    at
}

fn connect(at: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(at).unwrap();
    stream.set_read_timeout(Some(FOR_EVER)).unwrap();
    stream.set_write_timeout(Some(FOR_EVER)).unwrap();
    stream
}

/// Asks for something short, and reads the answer.
fn asks(stream: &mut TcpStream) {
    stream.write_all(GOOD.as_bytes()).unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\nshort") {
        let mut piece = [0; 1024];
        let length = stream.read(&mut piece).unwrap();
        assert!(length > 0, "closed: {}", String::from_utf8_lossy(&answer));
        answer.extend_from_slice(&piece[..length]);
    }
}

/// Waits until the server has closed the connection.
fn closed(mut stream: TcpStream) {
    let mut piece = [0; 1024];
    loop {
        match stream.read(&mut piece) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return,
            Err(error) => panic!("it was not closed: {error}"),
        }
    }
}

#[test]
fn the_head_of_a_later_request_has_a_time_limit() {
    let mut stream = connect(served(100));
    asks(&mut stream);
    stream.write_all(b"GET /short HTT").unwrap();
    closed(stream);
}

#[test]
fn a_handler_can_lift_the_time_limit_of_its_answer() {
    let mut stream = connect(served(100));
    stream.write_all(b"GET /late HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"HTTP/1.1 200");
}

#[test]
fn a_body_that_drips_has_a_time_limit() {
    let mut stream = connect(served(100));
    stream.write_all(b"PUT /put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\n").unwrap();
    let since = Instant::now();
    while stream.write_all(b"x").is_ok() {
        assert!(since.elapsed() < FOR_EVER);
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn a_refused_body_is_not_read_for_ever() {
    let at = served(100);
    let head = b"PUT /refuse HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunk = [&b"10000\r\n"[..], &[b'x'; 0x10000], b"\r\n"].concat();
    let mut stream = connect(at);
    stream.write_all(head).unwrap();
    let mut sent = 0;
    while stream.write_all(&chunk).is_ok() {
        sent += chunk.len();
        assert!(sent < 1 << 30, "it reads on and on");
    }
    // The same, and then nothing more: no timer of actix's runs there.
    let mut stream = connect(at);
    stream.write_all(head).unwrap();
    stream.write_all(b"1\r\nx\r\n").unwrap();
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"HTTP/1.1 413");
    stream.write_all(b"1\r\nx\r\n").unwrap();
    closed(stream);
}

#[test]
fn an_unread_answer_is_given_up_but_not_a_slow_one() {
    let at = served(100);
    let ask = b"GET /long HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut unread = connect(at);
    let mut slow = connect(at);
    unread.write_all(ask).unwrap();
    slow.write_all(ask).unwrap();
    let mut read = 0;
    let mut piece = vec![0; 1 << 20];
    while read < LONG {
        let length = slow.read(&mut piece).unwrap();
        assert!(length > 0, "cut after {read} bytes");
        read += length;
        // 32 MiB in pieces of at most a mebibyte: longer than the two seconds that the other has.
        std::thread::sleep(Duration::from_millis(100));
    }
    // The server reset the other connection long ago, and most of its answer never arrived.
    let mut read = 0;
    while let Ok(length @ 1..) = unread.read(&mut piece) {
        read += length;
    }
    assert!(read < LONG, "it was kept whole");
}

#[test]
fn silent_connections_do_not_keep_others_out() {
    let at = served(64);
    let mut silent = Vec::new();
    for _ in 0..200 {
        let mut stream = connect(at);
        asks(&mut stream);
        silent.push(stream);
    }
    // The newest of them are still served.
    let mut newest = silent.pop().unwrap();
    asks(&mut newest);
}

#[test]
fn endless_responses_leave_room_for_requests_and_end_with_their_clients() {
    let at = served(8);
    let open = || {
        let mut stream = connect(at);
        let mut answer = Vec::new();
        stream.write_all(b"GET /endless HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        while !answer.ends_with(b"\r\nfirst") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            answer.extend(byte);
        }
        answer.starts_with(b"HTTP/1.1 200").then_some(stream)
    };
    let mut streams: Vec<TcpStream> = std::iter::from_fn(open).take(8).collect();
    assert_eq!(streams.len(), 6);
    asks(&mut connect(at));
    // The server has nothing to write, so it must notice by itself that the client is gone.
    streams.pop();
    let since = Instant::now();
    while open().is_none() {
        assert!(since.elapsed() < FOR_EVER, "the place is still taken");
        std::thread::sleep(Duration::from_millis(10));
    }
}
