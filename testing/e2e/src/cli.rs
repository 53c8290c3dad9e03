//! Runs the `muster` command line to its end.

use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::binaries;

/// 60 s: every command has its own, shorter limit.
const WITHIN: Duration = Duration::from_secs(60);

/// Output and exit status of a command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// Exit status; `None` when a signal ended the command.
    pub status: Option<i32>,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
    shown: String,
}

/// Runs `muster` with these arguments and an empty standard input.
pub async fn muster(args: &[&str]) -> CommandOutput {
    run("muster", args, b"").await
}

/// Runs `muster` with this standard input.
pub async fn muster_reading(args: &[&str], input: &[u8]) -> CommandOutput {
    run("muster", args, input).await
}

/// Runs `muster` with these variables and this standard input.
pub async fn muster_in(variables: &[(&str, &str)], args: &[&str], input: &[u8]) -> CommandOutput {
    let mut command = Command::new("env");
    command.args(variables.iter().map(|(name, value)| format!("{name}={value}"))).arg(binaries::program("muster"));
    finish(command, "muster", args, input).await
}

/// Runs `muster` in the network namespace of a simulated machine (see [`Net`](crate::netns::Net)).
pub async fn muster_on(namespace: &str, args: &[&str]) -> CommandOutput {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace]).arg(binaries::program("muster"));
    finish(command, "muster", args, b"").await
}

/// Runs any of the programs to its end.
///
/// # Panics
/// When the program does not end in time.
pub async fn run(program: &str, args: &[&str], input: &[u8]) -> CommandOutput {
    finish(Command::new(binaries::program(program)), program, args, input).await
}

/// Runs a program of the system, such as `docker`, like [`run`].
pub async fn system(program: &str, args: &[&str]) -> CommandOutput {
    finish(Command::new(program), program, args, b"").await
}

/// Like [`system`], for a program that may take minutes.
pub async fn slow_system(program: &str, args: &[&str]) -> CommandOutput {
    finish_within(5 * WITHIN, Command::new(program), program, args, b"").await
}

pub(crate) async fn finish(command: Command, program: &str, args: &[&str], input: &[u8]) -> CommandOutput {
    finish_within(WITHIN, command, program, args, input).await
}

async fn finish_within(
    limit: Duration,
    mut command: Command,
    program: &str,
    args: &[&str],
    input: &[u8],
) -> CommandOutput {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("MUSTER_")) {
        command.env_remove(name);
    }
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot start {program}: {error}"));
    let shown = format!("{program} {}", args.join(" "));
    let mut stdin = child.stdin.take().expect("piped");
    // A command that ignores its input may have closed it already.
    let _ = stdin.write_all(input).await;
    drop(stdin);
    let Ok(ended) = tokio::time::timeout(limit, child.wait_with_output()).await else {
        panic!("`{shown}` did not end within {limit:?}");
    };
    let Output { status, stdout, stderr } = ended.expect("wait for a child");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    CommandOutput { status: status.code(), out: text(stdout), err: text(stderr), shown }
}

impl CommandOutput {
    /// Asserts the exit status.
    ///
    /// # Panics
    /// When the status differs. The message contains the whole output.
    pub fn exits(self, status: i32) -> Self {
        assert_eq!(self.status, Some(status), "`{}` said: {}{}", self.shown, self.out, self.err);
        self
    }

    /// Standard output without the trailing line break.
    pub fn line(&self) -> &str {
        self.out.trim_end()
    }

    /// Standard output as JSON.
    ///
    /// # Panics
    /// When the output is not JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("`{}`: {error} in: {}", self.shown, self.out))
    }
}
