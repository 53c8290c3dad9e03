//! What the tests of several packages share. Nothing here starts a server.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic of the harness is the verdict of the test")]

pub mod checkers;
pub mod formats;
pub mod fuzz;
pub mod history;
pub mod seeds;
pub mod settings;
pub mod stand_in;
pub mod transcript;
