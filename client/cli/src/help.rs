//! The help of a command leaves out most global flags, which would be longer than the rest.

use clap::error::ErrorKind;
use clap::{Arg, Command};

/// Prints the help and ends the process, if the arguments ask for it.
pub(crate) fn print_if_asked(program: fn() -> Command) {
    if !std::env::args_os().any(|arg| arg == "-h" || arg == "--help" || arg == "help") {
        return;
    }
    let mut program = program();
    // This copies the global flags into the commands.
    program.build();
    if let Err(help) = program.mut_subcommands(shortened).try_get_matches()
        && help.kind() == ErrorKind::DisplayHelp
    {
        help.exit();
    }
}

fn shortened(command: Command) -> Command {
    let shorten = |flag: Arg| match flag.get_id().as_str() {
        "endpoint" | "output" if flag.is_global_set() => {
            flag.help_heading("Global options (`muster --help` lists all)")
        }
        _ if flag.is_global_set() => flag.hide(true),
        _ => flag,
    };
    command.mut_args(shorten).mut_subcommands(shortened)
}
