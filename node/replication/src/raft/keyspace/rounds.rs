//! Coalesces concurrent requests for the same value: all waiting callers share the result of one round.
//!
//! A caller that arrives during a round waits for the next round, because the current round may have read its value
//! before the call.

use muster_common::wakeups;
use tokio::sync::{mpsc, oneshot};

use crate::raft::wire::LeaderRefusal;

/// How many callers may wait for the next round. Additional callers are refused as overloaded.
const MAX_WAITING: usize = 16 * 1024;

type Caller<T> = oneshot::Sender<Result<T, LeaderRefusal>>;

/// The handle through which callers request a value. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct CoalescingSender<T>(mpsc::Sender<Caller<T>>);

/// The handle of the task that computes the value.
#[derive(Debug)]
pub(super) struct CoalescingReceiver<T>(mpsc::Receiver<Caller<T>>);

/// One computation of the value. Holds the callers that were waiting when the round began.
#[derive(Debug)]
pub(super) struct Round<T>(Vec<Caller<T>>);

/// Creates a connected pair of handles.
pub(super) fn coalescing_channel<T>() -> (CoalescingSender<T>, CoalescingReceiver<T>) {
    let (asking, asked) = mpsc::channel(MAX_WAITING);
    (CoalescingSender(asking), CoalescingReceiver(asked))
}

impl<T> CoalescingSender<T> {
    /// Returns the result of a round that starts after this call.
    ///
    /// # Errors
    /// Returns the error of that round, [`LeaderRefusal::Overloaded`] if too many callers are waiting, or
    /// [`LeaderRefusal::NotLeader`] if the task has ended.
    pub(super) async fn wait_for_next_result(&self) -> Result<T, LeaderRefusal> {
        let (caller, result) = oneshot::channel();
        self.0.try_send(caller).map_err(|_| LeaderRefusal::Overloaded)?;
        result.await.unwrap_or(Err(LeaderRefusal::NotLeader(None)))
    }
}

impl<T: Clone> CoalescingReceiver<T> {
    /// Starts the next round as soon as a caller is waiting. Returns `None` once the last [`CoalescingSender`] has been
    /// dropped. Cancel-safe.
    pub(super) async fn next_round(&mut self) -> Option<Round<T>> {
        let mut callers = vec![self.0.recv().await?];
        while let Ok(more) = self.0.try_recv() {
            callers.push(more);
        }
        Some(Round(callers))
    }
}

impl<T: Clone> Round<T> {
    /// Ends the round, and sends the result to all its callers.
    pub(super) fn send_result_to_callers(self, result: &Result<T, LeaderRefusal>) {
        wakeups::batch(|| {
            for caller in self.0 {
                // The caller may have given up.
                let _: Result<_, _> = caller.send(result.clone());
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_call_during_a_round_waits_for_the_next() {
        let (question, mut rounds) = coalescing_channel();
        let mut early = Box::pin(question.wait_for_next_result());
        let mut as_early = Box::pin(question.wait_for_next_result());
        assert!((&mut early).now_or_never().is_none() && (&mut as_early).now_or_never().is_none());
        let first = rounds.next_round().await.unwrap();
        let mut late = Box::pin(question.wait_for_next_result());
        assert!((&mut late).now_or_never().is_none());
        first.send_result_to_callers(&Ok(1));
        assert_eq!((early.await.unwrap(), as_early.await.unwrap()), (1, 1));
        assert!((&mut late).now_or_never().is_none(), "it asked after that round began");
        rounds.next_round().await.unwrap().send_result_to_callers(&Ok(2));
        assert_eq!(late.await.unwrap(), 2);
    }

    #[tokio::test]
    async fn too_many_callers_are_refused_and_so_are_abandoned_ones() {
        let (question, rounds) = coalescing_channel::<u64>();
        let waiting: Vec<_> = (0..MAX_WAITING).map(|_| Box::pin(question.wait_for_next_result())).collect();
        let mut waiting: Vec<_> =
            waiting.into_iter().map(|mut caller| ((&mut caller).now_or_never(), caller)).collect();
        assert!(waiting.iter().all(|(result, _)| result.is_none()));
        assert!(matches!(question.wait_for_next_result().await, Err(LeaderRefusal::Overloaded)));
        drop(rounds);
        let (_, last) = waiting.pop().unwrap();
        assert!(matches!(last.await, Err(LeaderRefusal::NotLeader(None))));
    }
}
