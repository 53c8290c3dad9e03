//! Shares a worker thread among clients by the time that their connections run.
//!
//! tokio runs tasks in the order in which they were woken, and looks for new I/O only after dozens of them. A client
//! with a thousand busy connections would therefore delay every step of another client's request. Here, a connection
//! runs only while it holds the thread's one permit. The permit is always free until a time slice is used up. Then it is
//! withheld until all runnable connections have queued for it, which puts them into a fair order.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use muster_common::fair::{FairPermit, FairSemaphore};
use tokio::task::{spawn_local, yield_now};

/// How long connections run before the thread looks for new I/O, which takes a few microseconds.
const TIME_SLICE: Duration = Duration::from_micros(500);
/// How long the permit is withheld at most. In a storm of new connections, the queue would never stop growing.
const MAX_PAUSE: Duration = Duration::from_millis(2);

thread_local! {
    static THREAD: FairSemaphore = FairSemaphore::new(1);
    static SLICE_USED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Runs a connection, and charges each poll to the current client.
pub(crate) async fn run_fairly<F: Future>(mut connection: Pin<&mut F>) -> F::Output {
    let thread = THREAD.with(FairSemaphore::clone);
    loop {
        // Poll the connection once, and continue at its next wakeup.
        let mut permit = Some(thread.acquire().await);
        let step = poll_fn(|cx| {
            let Some(permit) = permit.take() else { return Poll::Ready(None) };
            let polled = connection.as_mut().poll(cx);
            release_thread(&thread, permit);
            polled.map(Some)
        });
        if let Some(output) = step.await {
            return output;
        }
    }
}

/// Passes the permit on: immediately, or after looking for new I/O if the time slice is used up.
fn release_thread(thread: &FairSemaphore, permit: FairPermit) {
    let used = SLICE_USED.take() + permit.held_time();
    if used < TIME_SLICE {
        SLICE_USED.set(used);
        return;
    }
    let thread = thread.clone();
    spawn_local(async move {
        let began = Instant::now();
        while began.elapsed() < MAX_PAUSE {
            let waiting = thread.waiter_count();
            yield_now().await;
            if thread.waiter_count() <= waiting {
                break;
            }
        }
        drop(permit);
    });
}
