//! `muster-node`: runs a node until it is asked to stop, or runs an offline command on a data directory or an archive.
//!
//! The exit status is 0 after a graceful shutdown, 2 for a usage error, 3 after a shutdown that has left writes out of the
//! archive, and 1 for any other error. Errors are reported in one line that says what to do.

use std::env;
use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use clap::CommandFactory;
use log::error;
use muster_common::logging;
use muster_server::flags::{Flags, NodeCommand};
use muster_server::lifecycle::StartError;
use muster_server::offline::check::{CheckError, check_data_dir};
use muster_store::memory;

/// The exit status for [`StartError::Unarchived`]. The systemd unit names it too.
const UNARCHIVED_STATUS: u8 = 3;

/// Use mimalloc, because the C library's allocator retains the memory freed after short bursts and causes lock
/// contention between worker threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // `--name` defaults to the host name. Hide that default, so that the generated manual does not depend on the
    // machine.
    let documented = || Flags::command().mut_arg("name", |name| name.hide_default_value(true));
    if let Some(status) = muster_common::manual::write_manual_if_requested(documented) {
        return status;
    }
    let flags = muster_server::flags::parse();
    if let Some(limit) = flags.memory_limit {
        memory::set_limit(limit.0);
    }
    return_freed_memory_under_a_limit();
    // Raise the open-file limit now, because the storage opens many files at startup and macOS allows only 256 by
    // default.
    muster_listener::raise_file_limit();
    muster_listener::make_new_files_private();
    logging::set_node_name(&flags.name);
    logging::init_logger(log::LevelFilter::Info, flags.log_format);
    logging::observe_lines(muster_server::admin::events::record_log_line);
    muster_common::flags::warn_about_tolerated_mistakes();
    match &flags.command {
        Some(NodeCommand::Recover(how)) => to_exit_code(
            muster_server::offline::recovery::run_recover_command(&flags.data_dir, how).map(print_to_stdout),
        ),
        Some(NodeCommand::Rejoin(how)) => {
            to_exit_code(muster_server::offline::rejoin::run_rejoin_command(&flags, *how).map(print_to_stdout))
        }
        Some(NodeCommand::Unfence) => {
            to_exit_code(muster_server::offline::unfence::run_unfence_command(&flags).map(print_to_stdout))
        }
        Some(NodeCommand::Restore(how)) => {
            to_exit_code(muster_server::offline::restore::run_restore_command(how, &flags).map(print_to_stdout))
        }
        Some(NodeCommand::Verify(how)) => {
            to_exit_code(muster_server::offline::restore::rehearse_restore(how, &flags).map(print_to_stdout))
        }
        Some(NodeCommand::Archive { json, store, command }) => {
            to_exit_code(muster_server::offline::archive::run_archive_command(command, *json, *store, &flags))
        }
        Some(NodeCommand::Check) => to_exit_code(run_check(&flags.data_dir)),
        None => {
            let result = muster_server::lifecycle::run_node(flags, muster_node_api::HttpPort::new);
            let is_unarchived = matches!(result, Err(StartError::Unarchived(_)));
            let status = to_exit_code(result);
            if is_unarchived { ExitCode::from(UNARCHIVED_STATUS) } else { status }
        }
    }
}

fn run_check(dir: &Path) -> Result<(), CheckError> {
    // The storage logs each problem with advice for a running node, which would only repeat the list below.
    let level = log::max_level();
    log::set_max_level(log::LevelFilter::Off);
    let result = check_data_dir(dir);
    log::set_max_level(level);
    match &result {
        Ok(()) => print_to_stdout(format!("all data in {} is intact\n", dir.display())),
        Err(CheckError::Problems(problems)) => print_to_stdout(problems.join("\n") + "\n"),
        Err(CheckError::Refused(_) | CheckError::Open(_)) => {}
    }
    result
}

fn print_to_stdout(text: String) {
    let text = muster_common::paths::shown_message(&text);
    // Ignore write errors: the command has already succeeded, even if stdout is closed.
    let _: Result<_, _> = io::stdout().write_all(text.as_bytes());
}

fn to_exit_code(result: Result<(), impl Display>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            error!(event = "fatal", error:% = failure; "{failure}");
            ExitCode::FAILURE
        }
    }
}

/// Makes mimalloc return freed pages at once if the memory limit is at most 1 GiB. By default it holds on to them, which
/// doubles the heap under load. Its own environment variable takes precedence.
fn return_freed_memory_under_a_limit() {
    if memory::limit() <= memory::REFERENCE_MEMORY_BYTES && env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
    }
}
