//! `muster-node`: runs a node until it is asked to stop, or runs a command for the data of a stopped node.
//!
//! Exit status: 0 after an orderly stop, 2 for a usage error, 1 for any other error, with one line that says what to
//! do.

use std::env;
use std::fmt::Display;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use clap::CommandFactory;
use log::{error, warn};
use muster_node::flags::{Flags, NodeCommand};

/// The C library's allocator keeps freed memory of short bursts and contends between worker threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";

fn main() -> ExitCode {
    // The manual must not show the name of the host that wrote it.
    let documented = || Flags::command().mut_arg("name", |name| name.hide_default_value(true));
    if let Some(status) = muster_common::manual::write_if_asked(documented) {
        return status;
    }
    // This comes before anything is read, because a pipe such as `--config <(...)` can be read only once.
    let restarted = return_freed_memory_at_once();
    let flags = muster_node::flags::parse();
    #[cfg(target_os = "linux")]
    small_pages();
    // The storage opens its files before the client port does, and macOS allows only 256 at first.
    muster_listener::raise_file_limit();
    muster_listener::make_new_files_private();
    muster_common::logging::start(log::LevelFilter::Info, flags.log_format);
    if let Err(error) = restarted {
        warn!("this node cannot restart itself: {error}; set {PURGE_DELAY}=0, or it may exceed its memory limit");
    }
    match &flags.command {
        Some(NodeCommand::Recover(how)) => exit(muster_node::startup::recovery::run(&flags.data_dir, how).map(print)),
        Some(NodeCommand::Restore(how)) => exit(muster_node::startup::restore::run(how, &flags).map(print)),
        None => exit(muster_node::startup::run(flags)),
    }
}

fn print(text: String) {
    // A closed pipe does not undo the command.
    let _: Result<_, _> = io::stdout().write_all(text.as_bytes());
}

fn exit(result: Result<(), impl Display>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            error!("{failure}");
            ExitCode::FAILURE
        }
    }
}

/// mimalloc normally keeps freed pages for a while, which doubles the heap under load. Without unsafe code, only a
/// variable changes that, and mimalloc reads it before `main`. So a process with a memory limit executes its program again.
fn return_freed_memory_at_once() -> io::Result<()> {
    if muster_node::memory::limit().is_none() || env::var_os(PURGE_DELAY).is_some() {
        return Ok(());
    }
    Err(Command::new(env::current_exe()?).args(env::args_os().skip(1)).env(PURGE_DELAY, "0").exec())
}

/// Turns huge pages off, if the system allows it. With them, each thread's stack would take 2 MiB of memory, and the
/// heap twice as much as without.
#[cfg(target_os = "linux")]
fn small_pages() {
    let _: Result<_, _> = rustix::thread::disable_transparent_huge_pages(true);
}
