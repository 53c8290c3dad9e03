//! All end-to-end tests, in one program: it is built in a fraction of the time that one program for each file takes.
//!
//! A test without `#[ignore]` belongs to the core. It takes a few seconds, asserts no duration, and runs for any user
//! on Linux and macOS. All other tests say why they are ignored, and `.ci/release` runs them. A test that lacks
//! something fails: it never returns early.

mod advice;
mod archive;
mod assembly;
mod backup;
mod bad_blocks;
mod bootstrap;
mod cache;
mod cli;
mod clocks;
mod configuration;
mod containers;
mod coordination;
mod corrupt_logs;
mod crash_at_sync;
mod dashboard;
mod data_dir;
mod deploy;
mod disks;
mod distance;
mod etcd;
mod failover;
mod findings;
mod full_disks;
mod gossip;
mod growth;
mod half_open;
mod healing;
mod health;
mod hostile;
mod http_reference;
mod javascript;
mod keys;
mod lifecycle;
mod limits;
mod lost_files;
mod machine_snapshots;
mod manual;
mod membership;
mod memory;
mod modes;
mod monitoring;
mod old_disks;
mod outage;
mod overload;
mod own_writes;
mod packets;
mod partition;
mod readme;
mod recovery;
mod refusals;
mod registration;
mod renewals;
mod replacements;
mod replicas;
mod restore;
mod revocation;
mod ring;
mod ring_growth;
mod roles;
mod secret;
mod slow_link;
mod small_disks;
mod snapshot;
mod stalled_leader;
mod tls;
mod torture;
mod two_clusters;
mod undo;
mod upgrade;
#[cfg(target_os = "linux")]
mod wire;
mod writes;
