//! The health checks and the drain file of `muster register`.
//!
//! Each of them is a stream of changes between allowing the keys and objecting to them. The registration is paused while
//! any of them objects. It renews its lease in a task of its own, so a check that hangs cannot delay a renewal.

use std::io;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{ArgGroup, Args};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use muster_client::api::quantity::Span;
use muster_client::{Registration, UrlCheck};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::child::CheckCommand;
use crate::failure::{Failure, Status};
use crate::output;

/// How often the drain file is looked for. A deployment script counts its wait from when it has created the file.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before asking again whether the keys have been registered or removed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Health checks and draining", group(ArgGroup::new("any_check").multiple(true)))]
pub(super) struct Checks {
    /// Keep the keys only while this http:// or https:// URL returns 2xx, or tcp://HOST:PORT accepts connections; repeatable
    #[arg(long = "check", value_name = "URL", group = "any_check")]
    urls: Vec<UrlCheck>,

    /// Keep the keys only while this shell command exits with 0; repeatable
    #[arg(long = "check-command", value_name = "COMMAND", group = "any_check")]
    #[arg(value_parser = OsStringValueParser::new().try_map(CheckCommand::new))]
    commands: Vec<CheckCommand>,

    /// How often each check starts, unless it is still running
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_check_time, requires = "any_check")]
    check_interval: Span,

    /// A check that takes longer is stopped, and counts as failed
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_check_time, requires = "any_check")]
    check_timeout: Span,

    /// Remove the keys after this many failures of a check in a row. One pass brings them back
    #[arg(long, value_name = "N", default_value = "3", requires = "any_check")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..).try_map(NonZeroU32::try_from))]
    check_failures: NonZeroU32,

    /// Remove the keys while this file exists
    #[arg(long, value_name = "PATH")]
    drain_file: Option<PathBuf>,
}

fn parse_check_time(text: &str) -> Result<Span, String> {
    let span = text.parse::<Span>().map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_millis(10)..=Duration::from_hours(24)).contains(&span.0);
    if is_valid { Ok(span) } else { Err("it must be 10ms to 24h".to_owned()) }
}

/// A check or the drain file has begun or ceased to object to the keys.
enum Change {
    Objects(String),
    Allows(String),
}

/// The checks and the drain file of a running `muster register`.
pub(super) struct Monitor {
    checks: Checks,
    is_drained_at_start: bool,
}

impl Monitor {
    /// Looks for the drain file, but runs no check yet.
    pub(super) fn new(checks: Checks) -> Result<Self, Failure> {
        let mut is_drained_at_start = false;
        if let Some(path) = &checks.drain_file {
            let unusable = |error| format!("cannot tell whether the drain file {} exists: {error}", path.display());
            is_drained_at_start = file_exists(path).map_err(|error| Failure::new(Status::Usage, unusable(error)))?;
            if is_drained_at_start {
                log::warn!("the drain file {} exists, so the keys are not registered yet", path.display());
            } else if path.parent().is_some_and(|parent| !parent.as_os_str().is_empty() && !parent.is_dir()) {
                log::warn!("the directory of the drain file {} does not exist; check the path", path.display());
            }
        }
        Ok(Self { checks, is_drained_at_start })
    }

    /// Returns how many checks and files object to the keys at the start. Every check does, until it has passed.
    pub(super) fn initial_objections(&self) -> usize {
        self.checks.urls.len() + self.checks.commands.len() + usize::from(self.is_drained_at_start)
    }

    /// Pauses and resumes the registration until the future is dropped, which stops all checks.
    pub(super) async fn run(&self, registration: &Registration) {
        let mut objections = self.initial_objections();
        let (is_allowed, decisions) = watch::channel(objections == 0);
        let decide = self.changes().for_each(|change| {
            let (Change::Objects(reason) | Change::Allows(reason)) = &change;
            log::warn!("{reason}");
            objections = if matches!(change, Change::Objects(_)) { objections + 1 } else { objections - 1 };
            is_allowed.send_if_modified(|allowed| std::mem::replace(allowed, objections == 0) != *allowed);
            async {}
        });
        tokio::join!(decide, apply_decisions(decisions, registration));
    }

    fn changes(&self) -> impl Stream<Item = Change> {
        let checks = &self.checks;
        let urls = checks.urls.iter().map(|url| Check::Url(url).follow(url.to_string(), checks));
        // The log numbers the commands instead of quoting them, because they may contain passwords.
        let numbered = checks.commands.iter().zip(1..);
        let commands =
            numbered.map(|(command, number)| Check::Command(command).follow(format!("command {number}"), checks));
        let drain = checks.drain_file.iter().map(|path| follow_drain_file(path, self.is_drained_at_start));
        stream::select_all(urls.chain(commands).chain(drain))
    }
}

/// Applies each decision, and logs when it has taken effect. The checks go on meanwhile.
async fn apply_decisions(mut decisions: watch::Receiver<bool>, registration: &Registration) {
    while decisions.changed().await.is_ok() {
        let is_allowed = *decisions.borrow_and_update();
        let mut next = decisions.clone();
        // The registration logs its own failures, and keeps trying.
        let apply = async {
            if is_allowed {
                registration.resume();
                while registration.registered().await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
                log::warn!("registered the keys");
            } else {
                while registration.pause().await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
                log::warn!("removed the keys");
            }
        };
        tokio::select! {
            biased;
            () = apply => {}
            _ = next.changed() => {}
        }
    }
}

#[derive(Clone, Copy)]
enum Check<'a> {
    Url(&'a UrlCheck),
    Command(&'a CheckCommand),
}

impl<'a> Check<'a> {
    /// Runs the check again and again.
    fn follow(self, name: String, options: &'a Checks) -> BoxStream<'a, Change> {
        let results = stream::unfold(Instant::now(), move |start| async move {
            sleep_until(start).await;
            let next_start = Instant::now() + options.check_interval.0;
            Some((self.run(options.check_timeout).await, next_start))
        });
        let mut health = Health::Unchecked;
        let changes = results.filter_map(move |result| {
            let before = health;
            health = before.after(result.is_ok(), options.check_failures);
            std::future::ready(match (before, health, result) {
                (Health::Unchecked | Health::Failing, _, Ok(())) => {
                    Some(Change::Allows(format!("the check {name} has passed")))
                }
                (Health::Passing { failures }, Health::Failing, Err(reason)) => {
                    let times = output::format_count(failures as usize + 1, "time", "times in a row");
                    Some(Change::Objects(format!("the check {name} has failed {times}: {reason}")))
                }
                (Health::Unchecked, _, Err(reason)) => {
                    log::warn!("the check {name} has not passed yet: {reason}");
                    None
                }
                (Health::Passing { .. } | Health::Failing, _, _) => None,
            })
        });
        changes.boxed()
    }

    async fn run(self, limit: Span) -> Result<(), String> {
        let result = match self {
            Self::Url(url) => timeout(limit.0, url.run()).await,
            Self::Command(command) => timeout(limit.0, command.run()).await,
        };
        result.unwrap_or_else(|_| Err(format!("timed out after {limit}")))
    }
}

/// The state of one check. Only `Passing` allows the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Unchecked,
    Passing { failures: u32 },
    Failing,
}

impl Health {
    fn after(self, has_passed: bool, max_failures: NonZeroU32) -> Self {
        match self {
            _ if has_passed => Self::Passing { failures: 0 },
            Self::Passing { failures } if failures + 1 < max_failures.get() => Self::Passing { failures: failures + 1 },
            Self::Unchecked | Self::Passing { .. } | Self::Failing => Self::Failing,
        }
    }
}

fn follow_drain_file(path: &Path, exists: bool) -> BoxStream<'_, Change> {
    let changes = stream::unfold(exists, move |existed| async move {
        wait_for_file(path, !existed).await;
        let change = match existed {
            false => Change::Objects(format!("the drain file {} exists", path.display())),
            true => Change::Allows(format!("the drain file {} is gone", path.display())),
        };
        Some((change, !existed))
    });
    changes.boxed()
}

/// Waits until the file is known to exist, or known not to exist.
async fn wait_for_file(path: &Path, should_exist: bool) {
    let mut is_failing = false;
    loop {
        sleep(DRAIN_POLL_INTERVAL).await;
        // A network file system can block for a long time.
        let owned = path.to_owned();
        let found = tokio::task::spawn_blocking(move || file_exists(&owned)).await.map_err(io::Error::from).flatten();
        match &found {
            Ok(exists) if *exists == should_exist => return,
            Err(error) if !is_failing => {
                log::warn!("cannot tell whether the drain file {} exists, so nothing changes: {error}", path.display());
            }
            Ok(_) | Err(_) => {}
        }
        is_failing = found.is_err();
    }
}

/// Unlike [`Path::try_exists`], this counts a dangling symbolic link.
fn file_exists(path: &Path) -> io::Result<bool> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_in_a_row_remove_the_keys() {
        // `+` is a pass or an instance that is listed, and `-` a failure or an instance that is not.
        let cases = [(3, "--+--+---+", "--++++++-+"), (3, "+----+-", "+++--++"), (1, "+-+", "+-+")];
        for (max_failures, results, expected) in cases {
            let listed = results.chars().scan(Health::Unchecked, |health, result| {
                *health = health.after(result == '+', NonZeroU32::new(max_failures).unwrap());
                Some(if matches!(health, Health::Passing { .. }) { '+' } else { '-' })
            });
            assert_eq!(String::from_iter(listed), expected, "{results}");
        }
    }
}
