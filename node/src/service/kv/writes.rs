//! Writes. Each goes to the leader, and is retried where that is safe. This node applies a write before it answers.

use std::sync::Arc;
use std::time::Duration;

use muster_ring_core::LayoutChange;
use tokio::time::Instant;

use super::{Keyspace, STOPPING};
use crate::model::users::UserChange;
use crate::model::{
    Author, ClusterOperation, ClusterVersion, Command, Envelope, Operation, Origin, Outcome, ReadError, Rejection,
    RetryMark, Step, StepResult, Txn, TxnOutcome, TxnResult, Write, WriteError, Written,
};
use crate::raft::Refusal;
use crate::storage::disk_reads::in_time;
use crate::storage::state::Reader;
use crate::trace::{self, Phase};

impl Keyspace {
    /// Puts, deletes or revokes, waiting up to `timeout` for a leader and its answer.
    pub async fn write(&self, operation: Operation, origin: Origin, timeout: Duration) -> Result<Written, WriteError> {
        match self.change(operation, origin, Instant::now() + timeout).await? {
            Outcome::Put { revision, created } => Ok(Written { revision, existed: u64::from(!created) }),
            Outcome::Deleted { revision, existed } => Ok(Written { revision, existed: u64::from(existed) }),
            Outcome::PrefixDeleted { revision, deleted } => Ok(Written { revision, existed: deleted }),
            // The outcome of another kind of write, which had the same number in its session.
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// Runs a [checked](Txn::check) transaction, waiting like [`Self::write`]. Its reads are always linearizable.
    pub async fn txn(&self, txn: Arc<Txn>, origin: Origin, timeout: Duration) -> Result<TxnResult, WriteError> {
        let deadline = Instant::now() + timeout;
        if txn.only_reads() {
            self.linearize(deadline).await?;
            return Ok(in_time(deadline, self.disk.scan(move |reader| reader.run(&txn))).await?);
        }
        let _hold = self.hold_history(txn.oldest_read());
        let outcome = self.apply_txn(txn.clone(), origin, deadline).await?;
        if !txn.steps(&outcome.path).iter().any(|step| matches!(step, Step::Read(_))) {
            let results = outcome.existed.into_iter().map(StepResult::Existed).collect();
            return Ok(TxnResult { revision: outcome.revision, path: outcome.path, results });
        }
        self.read_results(outcome.revision, deadline, move |reader| reader.results(&txn, outcome.clone())).await
    }

    /// The first half of [`Self::txn`] for a transaction that writes: it has the transaction applied.
    pub async fn apply_txn(&self, txn: Arc<Txn>, origin: Origin, deadline: Instant) -> Result<TxnOutcome, WriteError> {
        match self.change(Operation::Txn(txn), origin, deadline).await? {
            Outcome::Txn { revision, path, existed } => Ok(TxnOutcome { revision, path, existed }),
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// The second half: it reads the results of the transaction that got this revision.
    pub async fn read_results<T: Send + 'static>(
        &self,
        revision: u64,
        deadline: Instant,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<T, WriteError> {
        let results = in_time(deadline, self.disk.scan(read)).await;
        results.map_err(|error| WriteError::NoResults(revision, error))
    }

    /// Drops the history before a revision, waiting like [`Self::write`].
    pub async fn compact(&self, revision: u64, author: &Author, timeout: Duration) -> Result<(), WriteError> {
        self.change(Operation::Compact(revision), author.into(), Instant::now() + timeout).await.map(drop)
    }

    /// Refuses a write that nodes of earlier releases could not apply.
    pub(crate) fn require_3_8(&self) -> Result<(), WriteError> {
        if self.view.version() < ClusterVersion::V3_8 {
            return Err(WriteError::NotReady("not all nodes run release 3.8 or later".to_owned()));
        }
        Ok(())
    }

    /// Lets the history grow for this long, up to four times its size. Waits like [`Self::write`].
    pub async fn pause_retention(&self, time: Duration, timeout: Duration) -> Result<(), WriteError> {
        self.require_3_8()?;
        let pause = ClusterOperation::PauseRetention(time.as_millis() as u64);
        self.administer(pause, &Author::Node, Instant::now() + timeout).await
    }

    /// Sets a value of the replicated configuration, waiting like [`Self::write`].
    pub async fn configure(
        &self,
        name: &str,
        value: &str,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        let configure = ClusterOperation::Configure { name: name.to_owned(), value: value.to_owned() };
        self.administer(configure, author, Instant::now() + timeout).await
    }

    /// Raises the cluster version to the newest one, which all nodes must know. Waits like [`Self::write`].
    pub(crate) async fn finalize_upgrade(&self, author: &Author, timeout: Duration) -> Result<(), WriteError> {
        self.administer(ClusterOperation::RaiseVersion(ClusterVersion::NEWEST), author, Instant::now() + timeout).await
    }

    /// Makes all of these changes or none, waiting like [`Self::write`].
    pub async fn change_users(
        &self,
        changes: Vec<UserChange>,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        let deadline = Instant::now() + timeout;
        self.administer(ClusterOperation::ChangeUsers(changes), author, deadline).await
    }

    /// Raises the revision to at least `revision`, which drops the history. Waits like [`Self::write`].
    pub async fn skip_to(&self, revision: u64, author: &Author, timeout: Duration) -> Result<u64, WriteError> {
        let deadline = Instant::now() + timeout;
        self.administer(ClusterOperation::SkipTo(revision), author, deadline).await?;
        Ok(revision.max(self.revision()))
    }

    /// Changes the layout of the ring, waiting like [`Self::write`]. Another change may have come first, and then this one
    /// has no effect.
    pub(crate) async fn change_layout(
        &self,
        change: LayoutChange,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        self.administer(ClusterOperation::ChangeLayout { change }, author, Instant::now() + timeout).await
    }

    /// Has a change to the cluster applied.
    async fn administer(
        &self,
        operation: ClusterOperation,
        author: &Author,
        deadline: Instant,
    ) -> Result<(), WriteError> {
        match self.submit(Command::Cluster(operation), author.into(), deadline).await? {
            Outcome::Rejected(rejection) => Err(WriteError::Rejected(rejection)),
            _ => Ok(()),
        }
    }

    /// Has a user's write applied. Outcomes that changed nothing become errors.
    pub(crate) async fn change(
        &self,
        operation: Operation,
        origin: Origin,
        deadline: Instant,
    ) -> Result<Outcome, WriteError> {
        // The leader would apply the write, but this node could not acknowledge it.
        if self.view.cannot_apply() {
            return Err(WriteError::DiskFull(self.view.why_disk_full()));
        }
        match self.submit(Command::Kv(operation), origin, deadline).await? {
            Outcome::ConditionFailed { current } => Err(WriteError::ConditionFailed { current }),
            Outcome::UnknownSession => Err(WriteError::UnknownSession),
            Outcome::IdempotencyMismatch => Err(WriteError::IdempotencyMismatch),
            Outcome::Rejected(rejection) => Err(WriteError::Rejected(rejection)),
            outcome => Ok(outcome),
        }
    }

    /// Has the leader apply a write, and retries where that is safe.
    ///
    /// A write without a session or a key gets a number in this node's own session. If the leader changes meanwhile,
    /// this node can send the write to the next one, and a plain HTTP client still gets a clear answer.
    async fn submit(&self, command: Command, mut origin: Origin, deadline: Instant) -> Result<Outcome, WriteError> {
        let _phase = trace::enter(Phase::Commit);
        let mut leadership = self.view.leadership();
        let mut uncertain = false;
        // Once the ticket is dropped, replicas may refuse to apply the write.
        let ticket = origin.mark.is_none().then(|| self.session.begin());
        if let Some(ticket) = &ticket {
            origin.mark = Some(RetryMark::NodeSession(ticket.id()));
        }
        loop {
            // Checked before the write is proposed, because its outcome is known only until then.
            if Instant::now() >= deadline {
                return Err(match uncertain {
                    true => WriteError::Unknown,
                    false => WriteError::NoLeader(self.view.why_unanswered()),
                });
            }
            if let Some(why) = self.view.why_writes_are_blocked() {
                return Err(if uncertain { WriteError::Unknown } else { WriteError::NotReady(why) });
            }
            let leader = leadership.borrow_and_update().leader;
            let write = Write { command: command.clone(), envelope: Envelope::Authored(origin.clone()) };
            let refusal = match self.proposer.propose(vec![write], deadline).await {
                // Replicas may not remember these refusals, so an earlier attempt may still be applied.
                Ok(outcomes)
                    if uncertain
                        && matches!(
                            outcomes[..],
                            [Outcome::UnknownSession | Outcome::Rejected(Rejection::TooManyKeys)]
                        ) =>
                {
                    return Err(WriteError::Unknown);
                }
                Ok(mut outcomes) => return outcomes.pop().ok_or(WriteError::Unknown),
                Err(refusal) => refusal,
            };
            match refusal {
                // Without a leader, the queue is full because writes wait for one.
                Refusal::Overloaded if !uncertain && self.view.leader().is_some() => {
                    return Err(WriteError::Overloaded);
                }
                Refusal::DiskFull if !uncertain => {
                    return Err(WriteError::DiskFull(self.view.why_disk_full()));
                }
                Refusal::Unknown => uncertain = true,
                Refusal::NotLeader(_) | Refusal::NoMajority | Refusal::Overloaded | Refusal::DiskFull => {}
            }
            if !self.may_retry(&mut leadership, leader, deadline).await {
                return Err(match uncertain {
                    true => WriteError::Unknown,
                    false => WriteError::NotReady(STOPPING.to_owned()),
                });
            }
        }
    }
}
