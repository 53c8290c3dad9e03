//! Support for the simulation: an openraft runtime that uses its random numbers, and decoding of messages to JSON.

use std::future::Future;
use std::io;
use std::time::Duration;

use muster_cluster::world;
use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft::raft::AppendEntriesRequest;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::types::TypeConfig;
use super::wire::{APPEND_STREAM, AppendResponse, CALL_STREAM, Call, Response};

type TokioRuntime = openraft::impls::TokioRuntime;

/// openraft's tokio runtime, but with random numbers from the simulation, so that runs are reproducible.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SmallRng::seed_from_u64(world::random())
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(run: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        std::future::ready(Ok(run()))
    }
}

/// Decodes the body of a frame from a stream of kind `kind` to JSON. Returns `None` for snapshots and other streams.
pub fn frame_to_json(kind: u8, is_response: bool, body: &[u8]) -> Option<Value> {
    fn decode_to_json<T: Serialize + DeserializeOwned>(body: &[u8]) -> Option<Value> {
        serde_json::to_value(postcard::from_bytes::<T>(body).ok()?).ok()
    }
    match (kind, is_response) {
        (APPEND_STREAM, false) => decode_to_json::<AppendEntriesRequest<TypeConfig>>(body),
        (APPEND_STREAM, true) => decode_to_json::<AppendResponse>(body),
        (CALL_STREAM, false) => decode_to_json::<Call>(body),
        (CALL_STREAM, true) => decode_to_json::<Response>(body),
        _ => None,
    }
}
