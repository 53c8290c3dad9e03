//! `muster-registry`.

use std::io::Write;
use std::process::ExitCode;

use clap::CommandFactory;
use muster_common::logging::{self, LogFormat};
use muster_registry::flags::Flags;
use muster_registry::startup;

/// mimalloc retains measurably less memory than the system's allocator after many small allocations by several threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(status) = muster_common::manual::write_manual_if_requested(Flags::command) {
        return status;
    }
    let flags: Flags = muster_common::flags::try_parse_for_server(std::env::args_os())
        .unwrap_or_else(|error| muster_common::flags::print_and_exit(error));
    muster_listener::make_new_files_private();
    let log_format = flags.log_format;
    logging::init_logger(log::LevelFilter::Info, log_format);
    muster_common::flags::warn_about_tolerated_mistakes();
    muster_common::variables::warn_about_unknown_variables(&Flags::command());
    match actix_web::rt::System::new().block_on(startup::run(flags)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if log_format == LogFormat::Json && log::log_enabled!(log::Level::Error) => {
            log::error!(event = "fatal", error:%; "{error}");
            ExitCode::FAILURE
        }
        Err(error) => {
            // Write to stderr directly, because logging may be turned off.
            let error = error.to_string();
            let _ = writeln!(std::io::stderr(), "muster-registry: {}", muster_common::paths::shown_message(&error));
            ExitCode::FAILURE
        }
    }
}
