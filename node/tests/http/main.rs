//! Tests of a single real node, over its client port.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "the panic of a test is its verdict")]

mod kv;
mod process;
mod scenarios;
mod support;
