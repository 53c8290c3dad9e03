//! Commands for local experiments, benchmarks and shell completion.

pub(crate) mod bench;
pub(crate) mod completions;
pub(crate) mod up;
