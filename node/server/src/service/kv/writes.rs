//! Writes. Each write is sent to the leader, and retried when that is safe. This node applies a write before it
//! responds.

use std::sync::Arc;
use std::time::Duration;

use muster_replication::raft::LeaderRefusal;
use muster_ring_core::LayoutChange;
use muster_store::disk::reads::read_with_deadline;
use muster_store::model::auth::users::UserChange;
use muster_store::model::{
    Author, ClusterOperation, ClusterVersion, Command, Envelope, Operation, Origin, Outcome, ReadError, Rejection,
    RetryId, Step, Txn, TxnOutcome, TxnResult, Write, WriteError, Written,
};
use muster_store::state::Reader;
use muster_store::storage::DELETED_FILES_ADVICE;
use muster_store::trace;
use muster_store::trace::Phase;
use tokio::time::{Instant, sleep};

use super::Keyspace;

/// How long a large delete may make no progress before its outcome is reported as unknown. It may have to wait for a
/// merge of tables.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the results of an applied write wait for memory, and how often they try again.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Keyspace {
    /// Executes a put, delete or revoke, waiting up to `timeout` for a leader and its response.
    pub async fn write(&self, operation: Operation, origin: Origin, timeout: Duration) -> Result<Written, WriteError> {
        match self.submit_write(operation, origin, Instant::now() + timeout).await? {
            Outcome::Put { revision, created } => Ok(Written { revision, existed: u64::from(!created) }),
            Outcome::Deleted { revision, existed } => Ok(Written { revision, existed: u64::from(existed) }),
            Outcome::PrefixDeleted { revision, deleted } => Ok(Written { revision, existed: deleted }),
            // The outcome belongs to a different kind of write that used the same session sequence number.
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// Runs a [validated](Txn::validate) transaction, waiting up to `timeout` for the result. Its reads are always
    /// linearizable.
    pub async fn run_txn(&self, txn: Arc<Txn>, origin: Origin, timeout: Duration) -> Result<TxnResult, WriteError> {
        let deadline = Instant::now() + timeout;
        if txn.is_read_only() {
            self.ensure_linearizable(deadline).await?;
            return Ok(
                read_with_deadline(deadline, self.disk.scan(move |reader| reader.run_read_only_txn(&txn))).await?
            );
        }
        let _hold = self.pin_history(txn.oldest_read_revision());
        let outcome = self.propose_txn(txn.clone(), origin, deadline).await?;
        let steps = txn.executed_steps(&outcome.path);
        if !steps.iter().any(|step| matches!(step, Step::Read(_))) {
            let results = steps.iter().zip(outcome.numbers).map(|(step, number)| step.write_result(number)).collect();
            return Ok(TxnResult { revision: outcome.revision, path: outcome.path, results });
        }
        let revision = outcome.revision;
        let read = move |reader: &Reader| reader.read_txn_results(&txn, outcome.clone());
        self.read_txn_results(revision, Some(timeout), read).await
    }

    /// Refuses a transaction that writes if its results would not fit the response. Once it is applied, that can only be
    /// reported as an unknown outcome. `read` reads the results of a [preview](Reader::preview_txn), so they stay
    /// charged to the current reservation.
    pub async fn check_txn_results_fit(
        &self,
        origin: &Origin,
        deadline: Instant,
        read: impl Fn(&Reader) -> Result<(), ReadError> + Clone + Send + Sync + 'static,
    ) -> Result<(), WriteError> {
        let preview = || read_with_deadline(deadline, self.disk.scan(read.clone()));
        let mut previewed = preview().await;
        // Clients do not retry this refusal, so it must not come from a stale copy.
        if let Err(ReadError::TooLarge(_)) = previewed {
            self.ensure_linearizable(deadline).await?;
            previewed = preview().await;
        }
        // Leave all other errors to the transaction itself.
        let Err(refusal @ (ReadError::TooLarge(_) | ReadError::NoMemory)) = previewed else { return Ok(()) };
        // The retry of an applied transaction must not be refused. It gets the original outcome.
        if let Some(id) = origin.mark.clone()
            && self.disk.run_promptly(deadline, move |state| Ok(state.has_applied_write(&id)?)).await?
        {
            return Ok(());
        }
        Err(refusal.into())
    }

    /// Proposes a transaction that writes, and waits until it is applied. This is the first half of [`Self::run_txn`].
    pub async fn propose_txn(
        &self,
        txn: Arc<Txn>,
        origin: Origin,
        deadline: Instant,
    ) -> Result<TxnOutcome, WriteError> {
        // A replica that cannot evaluate a condition has to stop, so find a corrupt value before the write is logged.
        // Half of the threshold is left for the header and the content type of the row.
        if txn.may_compare_large_values(self.state.value_log_threshold() / 2) {
            let txn = txn.clone();
            let trial = read_with_deadline(deadline, self.disk.scan(move |reader| reader.choose_txn_branches(&txn)));
            if let Err(error @ ReadError::Storage(_)) = Box::pin(trial).await {
                return Err(error.into());
            }
        }
        match self.submit_write(Operation::Txn(txn), origin, deadline).await? {
            Outcome::Txn { revision, path, numbers } => Ok(TxnOutcome { revision, path, numbers }),
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// Reads the results of the transaction that was applied at `revision`. This is the second half of
    /// [`Self::run_txn`]. It has its own timeout, if any, because a large delete may outlast the request's.
    pub async fn read_txn_results<T: Send + 'static>(
        &self,
        revision: u64,
        timeout: Option<Duration>,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<T, WriteError> {
        let began = Instant::now();
        let read = Arc::new(read);
        let read_when_memory_allows = async {
            loop {
                let read = read.clone();
                match self.disk.scan(move |reader| read(reader)).await {
                    Err(ReadError::NoMemory) if began.elapsed() < MEMORY_TIMEOUT => sleep(MEMORY_POLL_INTERVAL).await,
                    results => return results,
                }
            }
        };
        let results = match timeout {
            Some(timeout) => read_with_deadline(began + timeout, read_when_memory_allows).await,
            None => read_when_memory_allows.await,
        };
        results.map_err(|error| WriteError::NoResults(revision, error))
    }

    /// Drops the history before a revision, waiting up to `timeout` for the result.
    pub async fn compact(&self, revision: u64, author: &Author, timeout: Duration) -> Result<(), WriteError> {
        self.submit_write(Operation::Compact(revision), author.into(), Instant::now() + timeout).await.map(drop)
    }

    /// Pauses age-based compaction for `time`, and lets the history grow to four times its size limit meanwhile.
    pub async fn pause_retention(&self, time: Duration, timeout: Duration) -> Result<(), WriteError> {
        let pause = ClusterOperation::PauseRetention(time.as_millis() as u64);
        self.submit_cluster_operation(pause, &Author::Node, Instant::now() + timeout).await
    }

    /// Sets a value of the replicated configuration, waiting up to `timeout` for the result.
    pub async fn set_cluster_setting(
        &self,
        name: &str,
        value: &str,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        let configure = ClusterOperation::Configure { name: name.to_owned(), value: value.to_owned() };
        self.submit_cluster_operation(configure, author, Instant::now() + timeout).await
    }

    /// Raises the cluster version to the newest version, which all nodes must support.
    pub(crate) async fn finalize_upgrade(&self, author: &Author, timeout: Duration) -> Result<(), WriteError> {
        self.submit_cluster_operation(
            ClusterOperation::RaiseVersion(ClusterVersion::newest()),
            author,
            Instant::now() + timeout,
        )
        .await
    }

    /// Applies changes to users and roles atomically, waiting up to `timeout` for the result.
    pub async fn change_users(
        &self,
        changes: Vec<UserChange>,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        let deadline = Instant::now() + timeout;
        // A node with a secret must enable authentication before any client can reach it.
        if *author != Author::Node {
            self.view.wait_until_assembled(deadline).await.map_err(WriteError::NotReady)?;
        }
        self.submit_cluster_operation(ClusterOperation::ChangeUsers(changes), author, deadline).await
    }

    /// Raises the revision to at least `revision`, which drops the history. Returns the resulting revision.
    pub async fn skip_to_revision(&self, revision: u64, author: &Author, timeout: Duration) -> Result<u64, WriteError> {
        let deadline = Instant::now() + timeout;
        self.view.wait_until_assembled(deadline).await.map_err(WriteError::NotReady)?;
        self.submit_cluster_operation(ClusterOperation::SkipTo(revision), author, deadline).await?;
        Ok(revision.max(self.revision()))
    }

    /// Changes the ring's layout, waiting up to `timeout` for the result. Has no effect if a concurrent change is
    /// applied first.
    pub(crate) async fn change_ring_layout(
        &self,
        change: LayoutChange,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        self.submit_cluster_operation(ClusterOperation::ChangeLayout { change }, author, Instant::now() + timeout).await
    }

    /// Submits a cluster operation and waits until it is applied.
    pub(crate) async fn submit_cluster_operation(
        &self,
        operation: ClusterOperation,
        author: &Author,
        deadline: Instant,
    ) -> Result<(), WriteError> {
        match self.propose_with_retries(Command::Cluster(operation), author.into(), deadline).await? {
            Outcome::Rejected(rejection) => Err(WriteError::Rejected(rejection)),
            _ => Ok(()),
        }
    }

    /// Submits a client's write and waits until it is applied. Converts rejections and failed conditions into errors.
    pub(crate) async fn submit_write(
        &self,
        operation: Operation,
        origin: Origin,
        deadline: Instant,
    ) -> Result<Outcome, WriteError> {
        self.wait_until_writable(deadline).await?;
        check_outcome(self.propose_operation(operation, origin, deadline).await?)
    }

    /// Like [`Self::submit_write`], for a command that changes no keys.
    pub(super) async fn submit_command(
        &self,
        command: Command,
        origin: Origin,
        deadline: Instant,
    ) -> Result<Outcome, WriteError> {
        self.wait_until_writable(deadline).await?;
        check_outcome(self.propose_with_retries(command, origin, deadline).await?)
    }

    async fn wait_until_writable(&self, deadline: Instant) -> Result<(), WriteError> {
        self.check_not_fenced()?;
        // Refuse the write if this node's disk is too full to apply the log. The leader would commit the write, but
        // this node could not apply it and so could not acknowledge it.
        if self.view.is_disk_too_full_to_apply() {
            return Err(WriteError::DiskFull(self.view.disk_full_message()));
        }
        self.view.wait_until_assembled(deadline).await.map_err(WriteError::NotReady)
    }

    /// Proposes a write to the leader, and retries when that is safe.
    ///
    /// A write without a session or an idempotency key gets a sequence number in this node's own session. This node can
    /// then resend the write after a leader change, so even a plain HTTP client gets a definite result.
    pub(super) async fn propose_with_retries(
        &self,
        command: Command,
        mut origin: Origin,
        mut deadline: Instant,
    ) -> Result<Outcome, WriteError> {
        // A node of an earlier release could not decode the write, so it must not even be forwarded.
        let version = command.required_version().max(origin.required_version());
        if version > ClusterVersion::FIRST {
            Box::pin(self.require_version(version, deadline)).await?;
        }
        let _phase = trace::enter_phase(Phase::Commit);
        let mut leadership = self.view.subscribe_leadership();
        // Set once an attempt may have been applied. From then on, a failure must be reported as an unknown outcome.
        let mut uncertain = false;
        // The ticket reserves a sequence number in this node's session. Keep the ticket until the write ends, because
        // replicas may reject the number once the ticket is dropped.
        let ticket = origin.mark.is_none().then(|| self.session.begin());
        if let Some(ticket) = &ticket {
            origin.mark = Some(RetryId::NodeSession(ticket.id()));
        }
        let mut partial_commits = self.state.partial_commits();
        loop {
            // A large delete or a new rule takes effect however long it takes, so wait for its outcome while it makes progress.
            if uncertain && self.state.partial_commits() > partial_commits && command.may_visit_many_keys() {
                partial_commits = self.state.partial_commits();
                deadline = deadline.max(Instant::now() + PROGRESS_TIMEOUT);
            }

            // Check the deadline before proposing, because a timeout after the proposal would leave the outcome
            // unknown.
            if Instant::now() >= deadline {
                if uncertain {
                    return Err(WriteError::Unknown);
                }
                return Err(WriteError::NoLeader(self.view.leader_unavailable_reason()));
            }

            if let Err(fenced) = self.check_not_fenced() {
                return Err(if uncertain { WriteError::Unknown } else { fenced.into() });
            }
            if self.view.has_deleted_files() {
                let why = format!("files of this node were deleted while in use; {DELETED_FILES_ADVICE}");
                return Err(if uncertain { WriteError::Unknown } else { WriteError::NotReady(why) });
            }

            // Propose the write to the current leader.
            let leader = leadership.borrow_and_update().leader;
            let write = Write { command: command.clone(), envelope: Envelope::Authored(origin.clone()) };
            let refusal = match self.proposer.propose(vec![write], deadline).await {
                // These rejections are not recorded, or skip the check for a duplicate, so an earlier attempt may
                // still be applied. Report an unknown outcome.
                Ok(outcomes)
                    if uncertain
                        && matches!(
                            outcomes[..],
                            [Outcome::UnknownSession
                                | Outcome::Rejected(Rejection::TooManyKeys | Rejection::TooManyLeases)]
                        ) =>
                {
                    return Err(WriteError::Unknown);
                }
                Ok(mut outcomes) => return outcomes.pop().ok_or(WriteError::Unknown),
                Err(refusal) => refusal,
            };

            // Fail fast on backpressure, unless an earlier attempt may have been applied. Retry after all other
            // refusals.
            match refusal {
                // Without a leader, a full queue only means that writes are waiting for an election, so retry in that
                // case.
                LeaderRefusal::Overloaded if !uncertain && self.view.leader().is_some() => {
                    return Err(WriteError::Overloaded);
                }
                LeaderRefusal::DiskFull if !uncertain => {
                    return Err(WriteError::DiskFull(self.view.disk_full_message()));
                }
                LeaderRefusal::Unknown => uncertain = true,
                LeaderRefusal::NotLeader(_)
                | LeaderRefusal::NoMajority
                | LeaderRefusal::Overloaded
                | LeaderRefusal::DiskFull => {}
            }
            match self.wait_before_retry(&mut leadership, leader, deadline).await {
                Ok(()) => {}
                Err(_) if uncertain => return Err(WriteError::Unknown),
                Err(ReadError::Stopping) => return Err(WriteError::Stopping),
                Err(fenced) => return Err(fenced.into()),
            }
        }
    }
}

fn check_outcome(outcome: Outcome) -> Result<Outcome, WriteError> {
    match outcome {
        Outcome::ConditionFailed { current } => Err(WriteError::ConditionFailed { current }),
        Outcome::UnknownSession => Err(WriteError::UnknownSession),
        Outcome::IdempotencyMismatch => Err(WriteError::IdempotencyMismatch),
        Outcome::Rejected(rejection) => Err(WriteError::Rejected(rejection)),
        outcome => Ok(outcome),
    }
}
