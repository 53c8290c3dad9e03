//! Shares a worker thread among clients by the time that their connections run.
//!
//! tokio runs tasks in the order in which they were woken, and looks for new I/O only after dozens of them. A client
//! with a thousand busy connections would therefore delay every step of another client's request. Here, once a time slice
//! is used up, a connection runs only while it holds the thread's one permit. That permit is withheld until all runnable
//! connections have queued for it, which puts them into a fair order.
//!
//! Queuing costs up to a sixth of the throughput, so it begins only if several clients share the thread, and the thread has
//! not run out of work for a whole time slice. It ends when the queue is empty.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use muster_common::fair::{ClientId, FairPermit, FairSemaphore};
use tokio::runtime::{Handle, RuntimeMetrics};
use tokio::task::{spawn_local, yield_now};

/// How long connections run before the thread looks for new I/O, which takes a few microseconds.
const TIME_SLICE: Duration = Duration::from_micros(500);
/// How long the permit is withheld at most. In a storm of new connections, the queue would never stop growing.
const MAX_PAUSE: Duration = Duration::from_millis(2);
/// How long a thread counts as shared after it has switched between two clients.
const SHARED_FOR: Duration = Duration::from_secs(5);

thread_local! {
    static THREAD: FairSemaphore = FairSemaphore::new(1);
    static SLICE_USED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static LAST_CLIENT: Cell<Option<ClientId>> = const { Cell::new(None) };
    static LAST_SWITCH: Cell<Option<Instant>> = const { Cell::new(None) };
    /// How often the thread had run out of work, and when it was first seen to be busy after that.
    static BUSY_SINCE: Cell<Option<(u64, Instant)>> = const { Cell::new(None) };
}

/// Runs a connection, and charges each poll to the current client.
pub(crate) async fn run_fairly<F: Future>(mut connection: Pin<&mut F>) -> F::Output {
    let thread = THREAD.with(FairSemaphore::clone);
    let runtime = Handle::current().metrics();
    loop {
        // Poll the connection once, and continue at its next wakeup.
        let mut permit = if must_queue(&thread, &runtime) { Some(thread.acquire().await) } else { None };
        let mut is_polled = false;
        let step = poll_fn(|cx| {
            if std::mem::replace(&mut is_polled, true) {
                return Poll::Ready(None);
            }
            let polled = connection.as_mut().poll(cx);
            if let Some(permit) = permit.take() {
                release_thread(&thread, permit);
            }
            polled.map(Some)
        });
        if let Some(output) = step.await {
            return output;
        }
    }
}

/// Returns whether the current client needs the permit. Starts the queuing if the thread has become saturated.
fn must_queue(thread: &FairSemaphore, runtime: &RuntimeMetrics) -> bool {
    if !is_thread_shared(ClientId::current()) {
        return false;
    }
    if thread.is_exhausted() {
        return true;
    }
    // tokio parks a thread only when it has no runnable task.
    let (parks, now) = (runtime.worker_park_count(0), Instant::now());
    let Some((_, busy_since)) = BUSY_SINCE.get().filter(|(earlier_parks, _)| *earlier_parks == parks) else {
        BUSY_SINCE.set(Some((parks, now)));
        return false;
    };
    if now - busy_since < TIME_SLICE {
        return false;
    }
    BUSY_SINCE.set(None);
    if let Some(permit) = thread.acquire().now_or_never() {
        withhold_permit(thread, permit);
    }
    true
}

/// Records that `client` wants to run, and returns whether another client has used this thread within [`SHARED_FOR`].
fn is_thread_shared(client: ClientId) -> bool {
    let has_switched = LAST_CLIENT.replace(Some(client)).is_some_and(|last| last != client);
    let switch =
        if has_switched { Some(Instant::now()) } else { LAST_SWITCH.get().filter(|it| it.elapsed() < SHARED_FOR) };
    LAST_SWITCH.set(switch);
    switch.is_some()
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

    fn keep_busy() {
        let began = Instant::now();
        while began.elapsed() < TIME_SLICE / 2 {}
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
                        keep_busy();
                        // Like a renewal, half of the work runs outside the connection's task.
                        spawn_local(async { keep_busy() });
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
