//! The harness of the end-to-end tests. It runs the real binaries as child processes and observes them as a client
//! does.
//!
//! ```text
//! Cluster ── RegistryServer ─┐
//!    └────── Node ───────────┴─ Process (signals, log, ready line)
//! History ── outcome of each write            Load ── writers that fill a History
//! Tap ── records network traffic
//! torture ── random faults and their checkers   wire ── delay, reordering and flipped bits
//! gossip ── members without a store           raw_sockets ── thousands of hostile connections
//! ```
//!
//! The harness uses only the external interfaces of the servers: flags, signals, exit statuses, the `ready` line and
//! HTTP. It waits for conditions with a deadline, never for a fixed time. Where a program would return an error, the
//! harness panics, because its panic fails the test.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic of the harness is the verdict of the test")]

pub mod binaries;
pub mod browser;
pub mod btrfs;
mod certificates;
pub mod cli;
pub mod clock;
pub mod cluster;
pub mod directory;
pub mod disk;
pub mod etcd;
pub mod evidence;
pub mod fake_s3;
pub mod faults;
pub mod figures;
pub mod firewall;
pub mod gossip;
pub mod history;
pub mod http;
pub mod keys;
pub mod load;
pub mod netns;
pub mod node;
pub mod process;
pub mod raw_sockets;
pub mod ready;
pub mod registry;
pub mod s3;
pub mod tap;
pub mod throttle;
pub mod torture;
pub mod wait;
pub mod wire;

pub use cluster::{Cluster, Plan};
pub use evidence::TestDir;
pub use history::History;
pub use http::Http;
pub use load::Load;
pub use node::Node;
pub use process::Process;
pub use registry::RegistryServer;
pub use tap::Tap;
pub use wait::{eventually, until};
