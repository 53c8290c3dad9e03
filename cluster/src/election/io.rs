//! The inputs and outputs of an election core.

use std::collections::BTreeSet;
use std::time::Duration;

use uuid::Uuid;

use super::message::Message;
use super::rank::Freshness;

/// An event that the caller reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Starts the core. Until then, it neither sends nor answers `Election` messages.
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
    /// The quorum size: the smallest number of voters that can win a vote. Each [`Input::Electorate`] resets it to more
    /// than half. While the membership changes, the old and the new voters each need a majority, which may be fewer
    /// than half of all voters.
    Majority(usize),
    /// This node's log or priority changed. Report it before any input that may start an election.
    Rank {
        /// The end of the log.
        freshness: Freshness,
        /// The operator's preference.
        priority: i32,
    },
    /// The current fsync latency of this node's disk, taken as zero until this is reported. With slow disks, the core
    /// waits longer for a leader and for a vote.
    SyncTime(Duration),
    /// How long a round trip to the most distant voter takes. The core waits longer for distant peers.
    RoundTrip(Duration),
    /// This node received a heartbeat or an entry from the leader.
    LeaderHeard {
        /// The leader.
        leader: Uuid,
        /// Its term.
        term: u64,
    },
    /// Gossip suspects a node. If it is the leader, the core shortens its wait until it hears from it again.
    LeaderSuspected {
        /// The suspected node.
        leader: Uuid,
    },
    /// A leader's process has certainly ended: its connections were reset and its host refuses a new one. The core does
    /// not wait for the lease then.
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
    /// This node won a vote. The caller may report it at any time.
    Won {
        /// The term that it won.
        term: u64,
    },
    /// This node lost a vote, or the vote failed. The core tries again by itself.
    CampaignFailed,
    /// This node no longer leads.
    SteppedDown,
    /// The time of [`Election::next_deadline`](super::Election::next_deadline) has come. An early tick does nothing.
    Tick,
}

/// Work for the caller.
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
    /// The leader is certainly dead, so end this node's own lease on it. Otherwise this node would refuse the next
    /// pre-vote. Every other voter has to find out for itself.
    DropLease {
        /// The dead leader.
        dead: Uuid,
    },
}

/// The current activity of the core. It shows an operator why there is no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// The core has not started, or this node is not a voter and knows no leader.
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
    /// No peer answered, although some are reachable. This node campaigns after a longer wait.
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
