//! Ends the streams of both APIs from outside, even if their clients have stopped reading.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use futures_util::stream::{self, LocalBoxStream};
use futures_util::{FutureExt, StreamExt};
use tokio_util::task::AbortOnDropHandle;

use crate::AppState;
use crate::gate::{Caller, Denial};

/// Yields `items` until `last` completes, and then only its result.
///
/// A stream is not polled while its client does not read. So `last` runs in a task of its own, which drops `items` and
/// thereby frees their watches.
pub(crate) fn end_with<T: 'static>(
    items: LocalBoxStream<'static, T>,
    last: impl Future<Output = T> + 'static,
) -> LocalBoxStream<'static, T> {
    let shared = Rc::new(RefCell::new((items, Waker::noop().clone())));
    let replaced = Rc::downgrade(&shared);
    let task = AbortOnDropHandle::new(tokio::task::spawn_local(last.map(move |last| {
        if let Some(shared) = replaced.upgrade() {
            let (_, reader) = shared.replace((stream::iter([last]).boxed_local(), Waker::noop().clone()));
            reader.wake();
        }
    })));
    let items = stream::poll_fn(move |cx| {
        let _task = &task;
        let (items, reader) = &mut *shared.borrow_mut();
        reader.clone_from(cx.waker());
        items.poll_next_unpin(cx)
    });
    items.boxed_local()
}

/// Waits until the caller's user is deleted, its credentials are revoked, or its profile or token expires. For a
/// caller without a user, waits until authentication is enabled.
pub(crate) async fn wait_until_login_ends(app: Arc<AppState>, caller: Caller) -> Denial {
    let allow = || caller.rights(&app.gate.users()).map(drop);
    let Err(denial) =
        app.gate.run_while_logged_in(&caller, allow, std::future::pending::<std::convert::Infallible>()).await;
    denial
}
