//! A cell of the benchmark: one kind of load at one number of connections.

use std::slice;

use clap::ValueEnum;
use muster_e2e::drive::Operation;

use crate::options::Route;

/// A row of the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Cell {
    /// A single writer that uses the members in turn.
    #[value(name = "write-1")]
    Write1,
    /// A single writer that uses the leader.
    #[value(name = "write-1-leader")]
    Write1Leader,
    /// Writes over 64 connections.
    #[value(name = "write-64")]
    Write64,
    /// Writes over 64 connections, as the client library sends them.
    #[value(name = "client-write-64")]
    ClientWrite64,
    /// Writes over 256 connections.
    #[value(name = "write-256")]
    Write256,
    /// Reads of a member's own copy, over 64 connections.
    #[value(name = "local-64")]
    Local64,
    /// Linearizable reads of a single client that uses the members in turn.
    #[value(name = "linearizable-1")]
    Linearizable1,
    /// Linearizable reads, over 64 connections.
    #[value(name = "linearizable-64")]
    Linearizable64,
    /// Writes and as many linearizable reads, over 64 connections.
    #[value(name = "mixed-64")]
    Mixed64,
    /// The reads of [`Cell::Mixed64`], which have a row of their own.
    #[value(skip)]
    MixedReads64,
}

impl Cell {
    /// The cells of the short load, in the order of the tables.
    pub(crate) const SHORT: [Self; 8] = [
        Self::Write1,
        Self::Write1Leader,
        Self::Write64,
        Self::ClientWrite64,
        Self::Write256,
        Self::Local64,
        Self::Linearizable1,
        Self::Linearizable64,
    ];

    /// The rows that this cell fills, each with one kind of request.
    pub(crate) fn rows(&self) -> &[Self] {
        if *self == Self::Mixed64 { &[Self::Mixed64, Self::MixedReads64] } else { slice::from_ref(self) }
    }

    /// Kind of the requests in this row.
    pub(crate) fn operation(self) -> Operation {
        match self {
            Self::Write1 | Self::Write1Leader | Self::Write64 | Self::Write256 | Self::Mixed64 => Operation::Write,
            Self::ClientWrite64 => Operation::ClientWrite,
            Self::Local64 => Operation::Local,
            Self::Linearizable1 | Self::Linearizable64 | Self::MixedReads64 => Operation::Linearizable,
        }
    }

    /// Number of concurrent requests.
    pub(crate) fn connections(self) -> usize {
        match self {
            Self::Write1 | Self::Write1Leader | Self::Linearizable1 => 1,
            Self::Write256 => 256,
            _ => 64,
        }
    }

    /// The members that receive the requests.
    pub(crate) fn route(self, chosen: Route) -> Route {
        if self == Self::Write1Leader { Route::Leader } else { chosen }
    }

    /// Row title.
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Write1 => "writes, 1 connection",
            Self::Write1Leader => "writes, 1, to leader",
            Self::Write64 => "writes, 64 connections",
            Self::ClientWrite64 => "client library's writes, 64",
            Self::Write256 => "writes, 256 connections",
            Self::Local64 => "local reads, 64",
            Self::Linearizable1 => "linearizable reads, 1",
            Self::Linearizable64 => "linearizable reads, 64",
            Self::Mixed64 => "writes among reads, 64",
            Self::MixedReads64 => "reads among writes, 64",
        }
    }
}
