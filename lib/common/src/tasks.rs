//! Spawns and joins futures through trait objects, which keeps the generated code small.
//!
//! tokio's tasks and `FuturesUnordered` are generic over the future. Their copies were a sixth of the node's generated code.

use std::pin::Pin;

use futures_util::future::{self, BoxFuture, maybe_done};
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as BoxFuture<'static, T>)
}

/// Runs the futures concurrently, and returns their outputs in the same order.
pub fn join_all<F>(futures: impl IntoIterator<Item = F>) -> impl Future<Output = Vec<F::Output>>
where
    F: Future<Output: Send> + Send,
{
    let mut slots = Vec::new();
    for future in futures {
        slots.push(Box::pin(maybe_done(future)));
    }
    async move {
        let mut pending: Vec<Pin<&mut (dyn Future<Output = ()> + Send)>> = Vec::new();
        for slot in &mut slots {
            pending.push(slot.as_mut());
        }
        future::join_all(pending).await;
        let mut outputs = Vec::new();
        for slot in &mut slots {
            outputs.extend(slot.as_mut().take_output());
        }
        outputs
    }
}
