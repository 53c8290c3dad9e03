//! Shares a worker thread among clients by the time that their connections run.
//!
//! tokio runs tasks in the order in which they were woken, and looks for new I/O only after dozens of them. A client
//! with a thousand busy connections would therefore delay every step of another client's request. Here, once a time slice
//! is used up, a connection runs only while it holds the thread's one permit. That permit is withheld until all runnable
//! connections have queued for it, which puts them into a fair order.
//!
//! Queuing costs up to a sixth of the throughput, so it begins only if a thread is both shared and saturated, and ends
//! when the queue is empty.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use muster_common::fair::{ClientId, FairPermit, FairSemaphore};
use tokio::task::{spawn_local, yield_now};

/// How long connections run before the thread looks for new I/O, which takes a few microseconds.
const TIME_SLICE: Duration = Duration::from_micros(500);
/// How long the permit is withheld at most. In a storm of new connections, the queue would never stop growing.
const MAX_PAUSE: Duration = Duration::from_millis(2);
/// How long a thread counts as shared after it has switched between two clients.
const SHARED_FOR: Duration = Duration::from_secs(5);
/// A thread counts as saturated unless it is idle for one part in this many of the time that it runs connections.
const IDLE_FACTOR: u32 = 4;

thread_local! {
    static THREAD: FairSemaphore = FairSemaphore::new(1);
    static SLICE_USED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static LAST_CLIENT: Cell<Option<ClientId>> = const { Cell::new(None) };
    static LAST_SWITCH: Cell<Option<Instant>> = const { Cell::new(None) };
    /// When the last connection that ran without the permit returned.
    static LAST_RUN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// How a connection may use the thread for one poll.
enum Turn {
    /// No other client has used the thread lately.
    Alone,
    /// The thread is shared, but nobody is queued. The poll begins at this time.
    Unqueued(Instant),
    Queued(FairPermit),
}

/// Runs a connection, and charges each poll to the current client.
pub(crate) async fn run_fairly<F: Future>(mut connection: Pin<&mut F>) -> F::Output {
    let thread = THREAD.with(FairSemaphore::clone);
    loop {
        let mut turn = Some(match now_if_thread_is_shared(ClientId::current()) {
            None => Turn::Alone,
            Some(_) if thread.is_exhausted() => Turn::Queued(thread.acquire().await),
            Some(now) => Turn::Unqueued(now),
        });
        // Poll the connection once, and continue at its next wakeup.
        let step = poll_fn(|cx| {
            let Some(turn) = turn.take() else { return Poll::Ready(None) };
            let polled = connection.as_mut().poll(cx);
            match turn {
                Turn::Alone => {}
                Turn::Unqueued(began) => start_queuing_if_saturated(&thread, began),
                Turn::Queued(permit) => release_thread(&thread, permit),
            }
            polled.map(Some)
        });
        if let Some(output) = step.await {
            return output;
        }
    }
}

/// Records that `client` wants to run. Returns the current time if another client has used this thread lately.
fn now_if_thread_is_shared(client: ClientId) -> Option<Instant> {
    let has_switched = LAST_CLIENT.replace(Some(client)).is_some_and(|last| last != client);
    let last_switch = if has_switched { None } else { Some(LAST_SWITCH.get()?) };
    let now = Instant::now();
    LAST_SWITCH.set(Some(last_switch.unwrap_or(now)).filter(|switch| now - *switch < SHARED_FOR));
    LAST_SWITCH.get().map(|_| now)
}

/// Charges a poll that `began` without the permit to the time slice. Idle time before the poll refills the slice.
fn start_queuing_if_saturated(thread: &FairSemaphore, began: Instant) {
    let now = Instant::now();
    let idle = LAST_RUN.replace(Some(now)).map_or(Duration::ZERO, |last| began - last);
    let used = SLICE_USED.take().saturating_sub(idle * IDLE_FACTOR) + (now - began);
    if used < TIME_SLICE {
        SLICE_USED.set(used);
    } else if let Some(permit) = thread.acquire().now_or_never() {
        withhold_permit(thread, permit);
    }
}

/// Passes the permit on: immediately, or after looking for new I/O if the time slice is used up.
fn release_thread(thread: &FairSemaphore, permit: FairPermit) {
    let used = SLICE_USED.take() + permit.held_time();
    if used < TIME_SLICE {
        SLICE_USED.set(used);
    } else {
        withhold_permit(thread, permit);
    }
}

/// Keeps the permit until the thread has looked for new I/O, and all runnable connections have queued.
fn withhold_permit(thread: &FairSemaphore, permit: FairPermit) {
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

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::rc::Rc;

    use muster_common::fair::Account;
    use tokio::task::LocalSet;

    use super::*;

    fn spawn_connection<F: Future + 'static>(user: u64, connection: F) -> tokio::task::JoinHandle<F::Output> {
        spawn_local(Account::new(ClientId::User(user)).scope(async { run_fairly(pin!(connection)).await }))
    }

    #[test]
    fn a_quiet_client_does_not_wait_for_each_connection_of_a_flood() {
        const CONNECTIONS: usize = 50;
        const STEPS: usize = 10;
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let flood_steps = Rc::new(Cell::new(0));
        let waited_for = LocalSet::new().block_on(&runtime, async {
            for _ in 0..CONNECTIONS {
                let flood_steps = flood_steps.clone();
                spawn_connection(1, async move {
                    for _ in 0..STEPS * 10 {
                        let began = Instant::now();
                        while began.elapsed() < TIME_SLICE {}
                        flood_steps.set(flood_steps.get() + 1);
                        yield_now().await;
                    }
                });
            }
            let quiet = async move {
                let before = flood_steps.get();
                for _ in 0..STEPS {
                    yield_now().await;
                }
                flood_steps.get() - before
            };
            spawn_connection(2, quiet).await.unwrap()
        });
        // In the order of arrival, each step of the quiet client would wait for a step of every connection.
        assert!((1..CONNECTIONS * STEPS / 2).contains(&waited_for), "{waited_for}");
    }
}
