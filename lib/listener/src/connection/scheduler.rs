//! Shares a worker thread among clients by the time that their connections run.
//!
//! tokio runs tasks in the order in which they were woken, and looks for new I/O only after dozens of them. A client
//! with a thousand busy connections would therefore delay every step of another client's request. Here, a connection
//! runs only while it holds the thread's one permit. The permit is always free until a time slice is used up. Then it is
//! withheld until all runnable connections have queued for it, which puts them into a fair order.
//!
//! That costs up to a tenth of the throughput, so a client that has the thread to itself needs no permit.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use muster_common::fair::{ClientId, FairPermit, FairSemaphore};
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
}

/// Runs a connection, and charges each poll to the current client.
pub(crate) async fn run_fairly<F: Future>(mut connection: Pin<&mut F>) -> F::Output {
    let thread = THREAD.with(FairSemaphore::clone);
    loop {
        // Poll the connection once, and continue at its next wakeup.
        let mut permit = if is_thread_shared(ClientId::current()) { Some(thread.acquire().await) } else { None };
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

/// Records that `client` wants to run, and returns whether another client has used this thread lately.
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
