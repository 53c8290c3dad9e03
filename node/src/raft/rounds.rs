//! Answers many callers of the same question with one result, in rounds.
//!
//! A caller that arrives during a round waits for the next one, because the present round may have looked before the
//! call.

use tokio::sync::{mpsc, oneshot};

use super::wire::Refusal;

/// Callers that may wait for the next round. Further ones are refused as overloaded.
const WAITING: usize = 16 * 1024;

type Asker<T> = oneshot::Sender<Result<T, Refusal>>;

/// The callers' end. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Question<T>(mpsc::Sender<Asker<T>>);

/// The end of the task that answers.
#[derive(Debug)]
pub(super) struct Rounds<T>(mpsc::Receiver<Asker<T>>);

/// The callers that asked before the round began.
#[derive(Debug)]
pub(super) struct Round<T>(Vec<Asker<T>>);

/// A question and its rounds.
pub(super) fn question<T>() -> (Question<T>, Rounds<T>) {
    let (asking, asked) = mpsc::channel(WAITING);
    (Question(asking), Rounds(asked))
}

impl<T> Question<T> {
    /// The answer of a round that begins after this was called.
    ///
    /// # Errors
    /// The error of that round; [`Refusal::Overloaded`] if too many callers wait; [`Refusal::NotLeader`] if the
    /// answering task has ended.
    pub(super) async fn ask(&self) -> Result<T, Refusal> {
        let (asker, answer) = oneshot::channel();
        self.0.try_send(asker).map_err(|_| Refusal::Overloaded)?;
        answer.await.unwrap_or(Err(Refusal::NotLeader(None)))
    }
}

impl<T: Clone> Rounds<T> {
    /// Begins the next round as soon as there is a caller. `None` after the last [`Question`] was dropped. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Round<T>> {
        let mut askers = vec![self.0.recv().await?];
        while let Ok(more) = self.0.try_recv() {
            askers.push(more);
        }
        Some(Round(askers))
    }
}

impl<T: Clone> Round<T> {
    /// Ends the round with one answer for all callers.
    pub(super) fn end(self, answer: &Result<T, Refusal>) {
        for asker in self.0 {
            // The caller may have given up.
            let _: Result<_, _> = asker.send(answer.clone());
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
        let waiting: Vec<_> = (0..WAITING).map(|_| Box::pin(question.ask())).collect();
        let mut waiting: Vec<_> = waiting.into_iter().map(|mut asker| ((&mut asker).now_or_never(), asker)).collect();
        assert!(waiting.iter().all(|(answer, _)| answer.is_none()));
        assert!(matches!(question.ask().await, Err(Refusal::Overloaded)));
        drop(rounds);
        let (_, last) = waiting.pop().unwrap();
        assert!(matches!(last.await, Err(Refusal::NotLeader(None))));
    }
}
