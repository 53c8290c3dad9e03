//! Builds static release binaries unless `MUSTER_BIN_DIR` is set. `docker/compile` makes faster ones, but takes half an
//! hour.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use crate::options::Options;

/// The target of released binaries.
const TARGET: &str = "x86_64-unknown-linux-gnu";
/// Links the C library statically, so that the binary runs in an empty image.
const RUSTFLAGS: &str = "-C target-feature=+crt-static";
/// The variable with the folder in which the harness looks for programs.
const BIN_DIR: &str = "MUSTER_BIN_DIR";

/// The process that runs the benchmark.
#[derive(Debug)]
pub(crate) enum Prepared {
    /// This process must run it.
    Here,
    /// Another process, which knows the folder of the binaries, has run it and ended with this exit status.
    Elsewhere(i32),
}

/// Builds the binaries unless `MUSTER_BIN_DIR` is set. A process cannot safely change its own environment, so the
/// benchmark then restarts itself with that variable. It also sets the data directory to a folder next to the build,
/// which is on a disk.
pub(crate) fn prepare(options: &Options) -> io::Result<Prepared> {
    if env::var_os(BIN_DIR).is_some() || !options.wants_nodes() {
        return Ok(Prepared::Here);
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().ok_or_else(|| io::Error::other("no workspace"))?;
    println!("building the static binaries (set {BIN_DIR} to use existing ones)");
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let built = Command::new(cargo)
        .current_dir(root)
        .args(["build", "--release", "--locked", "--bins", "--target", TARGET])
        .args(["-p", "muster-node", "-p", "muster-registry", "-p", "muster-client"])
        .env("RUSTFLAGS", RUSTFLAGS)
        .status()?;
    if !built.success() {
        return Err(io::Error::other("cannot build the static binaries; see above"));
    }
    let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    let again = Command::new(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env(BIN_DIR, target.join(TARGET).join("release"))
        .env("TMPDIR", env!("CARGO_TARGET_TMPDIR"))
        .status()?;
    Ok(Prepared::Elsewhere(again.code().unwrap_or(1)))
}
