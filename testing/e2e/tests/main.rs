//! All end-to-end tests, in one program: it is built in a fraction of the time that one program for each file takes.
//!
//! A test without `#[ignore]` belongs to the core. It takes a few seconds, asserts no duration, and runs for any user
//! on Linux and macOS. All other tests say why they are ignored, and `.ci/release` runs them. A test that lacks
//! something fails: it never returns early.

mod backups;
mod clients;
mod disks;
mod etcd;
mod faults;
mod manual;
mod membership;
mod operations;
mod security;
