//! Writes a program's manual pages and shell completions, for `deploy/package`.
//!
//! ```text
//! $ muster-node --write-manual share
//! share/man/man1/muster-node.1, and a page for each subcommand
//! share/bash-completion/completions/muster-node.bash
//! share/fish/vendor_completions.d/muster-node.fish
//! share/zsh/site-functions/_muster-node
//! ```

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::{env, fs};

use clap::Command;
use clap_complete::{Generator, Shell};

/// The directories under `share` in which the shells look for completions.
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Fish, "fish/vendor_completions.d"),
    (Shell::Zsh, "zsh/site-functions"),
];

/// If the command line is `--write-manual DIR`, writes the files and returns the program's exit status.
///
/// Only packagers need this flag, so it is not among the flags of `command`.
pub fn write_manual_if_requested(command: fn() -> Command) -> Option<ExitCode> {
    let args = Vec::from_iter(env::args_os());
    let dir = match &args[..] {
        [_, flag, dir] if flag == "--write-manual" => Path::new(dir),
        _ => return None,
    };
    if let Err(error) = write_pages_and_completions(command(), dir) {
        let _: Result<_, _> = writeln!(io::stderr(), "failed to write the manual to {}: {error}", dir.display());
        return Some(ExitCode::FAILURE);
    }
    Some(ExitCode::SUCCESS)
}

fn write_pages_and_completions(mut command: Command, dir: &Path) -> io::Result<()> {
    let pages = dir.join("man/man1");
    fs::create_dir_all(&pages)?;
    clap_mangen::generate_to(command.clone(), pages)?;
    let name = command.get_name().to_owned();
    for (shell, directory) in COMPLETIONS {
        // Generate the script in memory first, because clap_complete panics on a write error.
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command, &name, &mut script);
        // Work around a bug in clap_complete 4.6: its bash script encodes a hyphen in the program's name in two
        // different ways, and then matches no subcommand.
        let script =
            String::from_utf8_lossy(&script).replace(&name.replace('-', "__subcmd__"), &name.replace('-', "__"));
        let directory = dir.join(directory);
        fs::create_dir_all(&directory)?;
        fs::write(directory.join(shell.file_name(&name)), script)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subcommands_get_pages_and_completions() {
        let dir = tempfile::tempdir().unwrap();
        write_pages_and_completions(Command::new("probe").subcommand(Command::new("launch")), dir.path()).unwrap();
        for file in ["man/man1/probe.1", "man/man1/probe-launch.1", "zsh/site-functions/_probe"] {
            assert!(fs::read_to_string(dir.path().join(file)).unwrap().contains("launch"), "{file}");
        }
    }

    #[test]
    fn bash_completes_a_program_with_a_hyphen() {
        let dir = tempfile::tempdir().unwrap();
        let launch = Command::new("launch").arg(clap::Arg::new("orbit").long("orbit"));
        write_pages_and_completions(Command::new("a-b").subcommand(launch), dir.path()).unwrap();
        let script = "source bash-completion/completions/a-b.bash; COMP_WORDS=(a-b launch --o); COMP_CWORD=2
            _a__b a-b --o launch; echo $COMPREPLY";
        let bash = std::process::Command::new("bash").args(["-c", script]).current_dir(&dir).output().unwrap();
        assert_eq!(bash.stdout, b"--orbit\n", "{bash:?}");
    }
}
