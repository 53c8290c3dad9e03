//! The failure of a command: a short message for people, and an exit status for scripts.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitCode, ExitStatus};

use muster_client::Error;
use muster_client::api::{ErrorCode, FailureKind, Outcome};
use rustix::process::Signal;

use crate::output::{escape_control_chars, print_to_stderr};

/// Why a command failed. The message is empty if the command's output already explains the failure.
#[derive(Debug)]
pub(crate) struct Failure {
    status: u8,
    message: String,
    /// Whether a node has said that the failed read would work as a local read.
    can_read_locally: bool,
}

/// The exit status of `muster`. Scripts depend on these numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// Success. This is also used when the reader of standard output has closed the pipe.
    Done = 0,
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    ConditionNotMet = 4,
    Unavailable = 5,
    OutcomeUnknown = 6,
    /// Another program cannot be started. Shells use the same number.
    SpawnFailed = 127,
}

impl Failure {
    pub(crate) fn new(status: Status, message: impl Into<String>) -> Self {
        Self::with_status(status as u8, message.into())
    }

    /// Creates a failure with an exit status that the user has chosen.
    pub(crate) fn with_status(status: u8, message: String) -> Self {
        Self { status, message, can_read_locally: false }
    }

    /// Creates a failure with the exit status of a child program. If a signal killed the child, the status is 128 plus
    /// the signal number, as in a shell.
    pub(crate) fn from_exit_status(ended: ExitStatus, message: impl Into<String>) -> Self {
        let status = ended.code().or(ended.signal().map(|signal| 128 + signal)).unwrap_or(1);
        Self::with_status(status as u8, message.into())
    }

    /// Creates the failure for a command that was interrupted by `signal`.
    pub(crate) fn from_signal(signal: Signal, message: impl Into<String>) -> Self {
        Self::from_exit_status(ExitStatus::from_raw(signal.as_raw()), message)
    }

    /// Creates the failure for a file that cannot be read or is invalid. The path `-` means standard input.
    pub(crate) fn from_file_error(path: &Path, error: &io::Error) -> Self {
        let path = if path == "-" { Path::new("standard input") } else { path };
        Self::new(Status::Failed, escape_control_chars(&format!("cannot use {}: {error}", path.display())))
    }

    /// Prefixes the message with `context`, such as how far the command got before it failed.
    pub(crate) fn with_context(self, context: &str) -> Self {
        Self { message: format!("{context}; {}", self.message), ..self }
    }

    /// Says how to read without a quorum, if that is what a command with `--consistency` has lacked.
    pub(crate) fn with_local_read_advice(mut self) -> Self {
        if self.can_read_locally {
            self.message += " To read a node's own copy, which may be stale, add --consistency local.";
        }
        self
    }

    /// Returns whether this is a usage error, so that repeating the command cannot succeed.
    pub(crate) fn is_usage_error(&self) -> bool {
        self.status == Status::Usage as u8
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Writes the message to standard error, and returns the exit status.
    pub(crate) fn report(self) -> ExitCode {
        if !self.message.is_empty() {
            print_to_stderr(&format!("muster: {}", self.message));
        }
        ExitCode::from(self.status)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::new(Status::Done, ""),
            _ => Self::new(Status::Failed, error.to_string()),
        }
    }
}

impl From<Error> for Failure {
    fn from(mut error: Error) -> Self {
        // The library's advice names its own API. Commands that have a flag for local reads give their own.
        let can_read_locally = match &mut error {
            Error::Refused { can_read_locally, .. } => std::mem::take(can_read_locally),
            _ => false,
        };
        let status = exit_status_for(&error);
        let hint = match status {
            _ if matches!(error, Error::Refused { was_applied: true, .. }) => "",
            Status::OutcomeUnknown => {
                "\nThe change may have taken effect. Read the key, or check `muster status`, before you repeat it."
            }
            Status::Unavailable if error.failure_kind() == FailureKind::Credentials => "\nNothing was changed.",
            Status::Unavailable if matches!(error, Error::NoResponse { .. }) => {
                "\nNothing was changed. Specify a running node with --endpoint, or a registry with --registry-address."
            }
            Status::Unavailable => "\nNothing was changed. Run `muster doctor` to find the cause.",
            _ if matches!(&error, Error::Refused { message, .. } if message == muster_listener::PROFILE_EXPIRED) => "",
            // With a context, the library has said how to log in again.
            _ if error.code() == Some(ErrorCode::Unauthenticated) && !error.to_string().contains("`muster login ") => {
                "\n`muster --help` lists the flags for users and certificates."
            }
            _ => "",
        };
        Self { can_read_locally, ..Self::new(status, format!("{error}{hint}")) }
    }
}

fn exit_status_for(error: &Error) -> Status {
    if error.outcome() == Outcome::Unknown {
        return Status::OutcomeUnknown;
    }
    match error {
        Error::Invalid(_) => Status::Usage,
        _ if error.is_login_withheld() => Status::Usage,
        Error::ConditionFailed { .. } => Status::ConditionNotMet,
        Error::NoResponse { .. } => Status::Unavailable,
        _ => match error.code() {
            Some(ErrorCode::NotFound) => Status::NotFound,
            Some(ErrorCode::NoLeader | ErrorCode::NotReady | ErrorCode::TooFewCopies | ErrorCode::TooStale) => {
                Status::Unavailable
            }
            _ => Status::Failed,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_decides_the_exit_status() {
        let lost = |outcome| exit_status_for(&Error::NoResponse { outcome, tried: Vec::new() });
        assert_eq!(lost(Outcome::Unknown), Status::OutcomeUnknown);
        assert_eq!(lost(Outcome::NotApplied), Status::Unavailable);
        assert_eq!(exit_status_for(&Error::ConditionFailed { current: None }), Status::ConditionNotMet);
        assert_eq!(exit_status_for(&Error::Invalid("".to_owned())), Status::Usage);
    }

    #[test]
    fn a_closed_output_is_no_failure() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!((failure.status, failure.message.as_str()), (0, ""));
    }
}
