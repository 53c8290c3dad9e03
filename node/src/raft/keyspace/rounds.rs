//! Coalesces concurrent requests for the same value: all waiting callers share the result of one round.
//!
//! A caller that arrives during a round waits for the next round, because the current one may have read its value
//! before the call.

use tokio::sync::{mpsc, oneshot};

use crate::raft::wire::Refusal;

/// How many callers may wait for the next round. Additional callers are refused as overloaded.
const MAX_WAITING: usize = 16 * 1024;

type Caller<T> = oneshot::Sender<Result<T, Refusal>>;

/// The handle through which callers request a value. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Question<T>(mpsc::Sender<Caller<T>>);

/// The handle of the task that computes the value.
#[derive(Debug)]
pub(super) struct Rounds<T>(mpsc::Receiver<Caller<T>>);

/// The callers that asked before the round began.
#[derive(Debug)]
pub(super) struct Round<T>(Vec<Caller<T>>);

/// Creates a connected pair of handles.
pub(super) fn question<T>() -> (Question<T>, Rounds<T>) {
    let (asking, asked) = mpsc::channel(MAX_WAITING);
    (Question(asking), Rounds(asked))
}

impl<T> Question<T> {
    /// Returns the result of a round that starts after this call.
    ///
    /// # Errors
    /// Returns the error of that round, [`Refusal::Overloaded`] if too many callers are waiting, or
    /// [`Refusal::NotLeader`] if the task has ended.
    pub(super) async fn ask(&self) -> Result<T, Refusal> {
        let (caller, result) = oneshot::channel();
        self.0.try_send(caller).map_err(|_| Refusal::Overloaded)?;
        result.await.unwrap_or(Err(Refusal::NotLeader(None)))
    }
}

impl<T: Clone> Rounds<T> {
    /// Starts the next round as soon as there is a caller. Returns `None` once the last [`Question`] has been dropped.
    /// Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Round<T>> {
        let mut callers = vec![self.0.recv().await?];
        while let Ok(more) = self.0.try_recv() {
            callers.push(more);
        }
        Some(Round(callers))
    }
}

impl<T: Clone> Round<T> {
    /// Ends the round, and sends the result to all its callers.
    pub(super) fn end(self, result: &Result<T, Refusal>) {
        for caller in self.0 {
            // The caller may have given up.
            let _: Result<_, _> = caller.send(result.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_call_during_a_round_waits_for_the_next() {
        let (question, mut rounds) = question();
        let mut early = Box::pin(question.ask());
        let mut as_early = Box::pin(question.ask());
        assert!((&mut early).now_or_never().is_none() && (&mut as_early).now_or_never().is_none());
        let first = rounds.next().await.unwrap();
        let mut late = Box::pin(question.ask());
        assert!((&mut late).now_or_never().is_none());
        first.end(&Ok(1));
        assert_eq!((early.await.unwrap(), as_early.await.unwrap()), (1, 1));
        assert!((&mut late).now_or_never().is_none(), "it asked after that round began");
        rounds.next().await.unwrap().end(&Ok(2));
        assert_eq!(late.await.unwrap(), 2);
    }

    #[tokio::test]
    async fn too_many_callers_are_refused_and_so_are_abandoned_ones() {
        let (question, rounds) = question::<u64>();
        let waiting: Vec<_> = (0..MAX_WAITING).map(|_| Box::pin(question.ask())).collect();
        let mut waiting: Vec<_> =
            waiting.into_iter().map(|mut caller| ((&mut caller).now_or_never(), caller)).collect();
        assert!(waiting.iter().all(|(result, _)| result.is_none()));
        assert!(matches!(question.ask().await, Err(Refusal::Overloaded)));
        drop(rounds);
        let (_, last) = waiting.pop().unwrap();
        assert!(matches!(last.await, Err(Refusal::NotLeader(None))));
    }
}
