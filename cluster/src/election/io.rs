//! The inputs and outputs of an election state machine.

use std::collections::BTreeSet;
use std::time::Duration;

use uuid::Uuid;

use super::message::Message;
use super::rank::LastLogPosition;

/// An event that the caller reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Starts the state machine. Before this input, the node neither sends nor replies to `Election` messages.
    Start,
    /// A message arrived from a peer.
    Message {
        /// The peer, as the transport identified it.
        from: Uuid,
        /// The message.
        message: Message,
    },
    /// The voters changed. A node that is not among them follows the leader and never campaigns.
    Electorate(BTreeSet<Uuid>),
    /// Sets the quorum size, which is the smallest number of voters that can win a vote. Each [`Input::Electorate`]
    /// resets the size to a simple majority. Joint consensus needs this override: the majorities of the old and the new
    /// voters may overlap, so a vote can be won with fewer than half of all voters.
    Majority(usize),
    /// This node's log or priority changed. Report it before any input that may start an election.
    Rank {
        /// The term and index of this node's last log entry.
        last_log: LastLogPosition,
        /// The election priority that the operator has configured.
        priority: i32,
    },
    /// The current fsync latency of this node's disk, taken as zero until this is reported. With slow disks, the state
    /// machine waits longer for a leader and for a vote.
    FsyncLatency(Duration),
    /// How long a round trip to the most distant voter takes. The state machine waits longer for distant peers.
    RoundTrip(Duration),
    /// This node received a heartbeat or an entry from the leader.
    LeaderHeard {
        /// The leader.
        leader: Uuid,
        /// Its term.
        term: u64,
    },
    /// Gossip suspects a node. If that node is the leader, the leader timeout is shortened until the next heartbeat
    /// arrives.
    LeaderSuspected {
        /// The suspected node.
        leader: Uuid,
    },
    /// A leader's process is known to have exited, because its connections were reset and its host refuses new
    /// connections. The election then starts without waiting for the lease to expire.
    LeaderDead {
        /// The dead node.
        leader: Uuid,
    },
    /// A peer became reachable or unreachable. A peer is unreachable until this is reported.
    Reachable {
        /// The peer.
        peer: Uuid,
        /// Whether the connections to it work.
        reachable: bool,
    },
    /// This node won a vote. The caller may report a victory at any time, even without an [`Output::Campaign`].
    Won {
        /// The term that it won.
        term: u64,
    },
    /// This node lost a vote, or the vote failed. The state machine retries after a backoff.
    CampaignFailed,
    /// This node no longer leads.
    SteppedDown,
    /// The time of [`Election::next_deadline`](super::Election::next_deadline) has come. An early tick does nothing.
    Tick,
}

/// An action for the caller to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message to a peer. It may be lost.
    Send {
        /// The receiver.
        to: Uuid,
        /// The message.
        message: Message,
    },
    /// Run a pre-vote and a vote among the electorate, then report [`Input::Won`] or [`Input::CampaignFailed`].
    Campaign,
    /// Expire this node's leader lease, because the leader is known to be dead. Otherwise this node would reject the
    /// next pre-vote. This affects only the local node: every other voter has to detect the death itself.
    DropLease {
        /// The dead leader.
        dead: Uuid,
    },
}

/// What the node is currently doing in the election. This tells an operator why there is no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// The state machine has not started, or this node is not a voter and knows no leader.
    Idle,
    /// This node follows a leader.
    Following,
    /// This node is the leader.
    Leading,
    /// This node has just started or stopped leading, and waits for the heartbeat of a leader.
    Listening,
    /// This node does not campaign because it cannot reach a quorum.
    NoMajority,
    /// This node does not campaign because too many voters still follow a leader.
    OthersFollow,
    /// No peer has replied to the `Election` message, although some peers are reachable. This node campaigns after a
    /// longer wait.
    Unanswered,
    /// This node pauses before the next attempt.
    Pausing,
    /// This node has asked its peers whether one of them outranks it.
    Asking,
    /// This node waits for a higher-ranked peer to win.
    Deferring,
    /// The caller is running a vote with this node as the candidate.
    Campaigning,
}
