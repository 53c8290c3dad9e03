//! `muster put`

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use muster_client::Client;
use muster_client::api::Key;
use muster_client::api::lease::LeaseId;
use muster_client::api::quantity::Span;
use muster_common::settings::Text;
use muster_common::text;
use uuid::Uuid;

use super::message::{MessageArg, Written};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// Write a key
///
/// Returns once a quorum of the voters has the value on disk.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster put greeting 'hello world'
  muster put backup.tar < backup.tar
  tar c . | muster put backup.tar -
  muster put marker ''                    an empty value
  muster put config/mode green --if-revision 41
  muster put flags/dark on -m 'for the launch'
  muster put owner me --if-absent
  muster put sessions/41 alice --ttl 30m
  muster put options -- --verbose         a value that begins with a hyphen
  muster put separator -- -               the value -, and not standard input")]
pub(crate) struct Put {
    /// 1 to 1,024 bytes. Slashes have no special meaning
    #[arg(value_parser = crate::key_parser())]
    key: Key,

    /// The value. If it is absent, or `-` without `--` before it, the value is read from standard input
    // Hyphens are not accepted in general: a misspelt condition would become the value of an unconditional write.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,

    /// Write only if the key was last modified at this revision, where 0 means absent; otherwise exit with 4
    #[arg(long, value_name = "REVISION", group = "condition")]
    if_revision: Option<u64>,

    /// Write only if the key is absent; otherwise exit with 4
    #[arg(long, group = "condition")]
    if_absent: bool,

    /// Write only if the key exists; otherwise exit with 4
    #[arg(long, group = "condition")]
    if_exists: bool,

    /// Delete the key this long after the write, such as 30s
    #[arg(long, value_name = "DURATION", group = "expiry")]
    ttl: Option<Span>,

    /// Keep the TTL or the lease of the key, which must exist. By default, a write removes them
    #[arg(long, group = "expiry")]
    keep_ttl: bool,

    /// Delete the key when this lease ends; see `muster lease`
    #[arg(long, value_name = "ID", group = "expiry")]
    lease: Option<LeaseId>,

    /// The value's media type, such as application/json. Readers receive it as the Content-Type
    #[arg(long, value_name = "TYPE")]
    content_type: Option<Text>,

    #[command(flatten)]
    message: MessageArg,
}

impl Put {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let value = read_value_from_arg_or_stdin(self.value, "muster put")?;
        let message = self.message.check(client, &[Written::Key(&self.key)]).await?;
        if !message.is_empty() && (self.ttl.is_some() || self.lease.is_some()) {
            output::print_to_stderr(
                "With a TTL or a lease, the message is kept only if the key has kept versions already.",
            );
        }
        // An idempotency key is cheaper than opening a session for a single write.
        let mut put = client.put(self.key, value).message(message).idempotency_key(Uuid::new_v4());
        if let Some(revision) = self.if_revision {
            put = put.if_revision(revision);
        }
        if self.if_absent {
            put = put.if_absent();
        }
        if self.if_exists {
            put = put.if_exists();
        }
        if self.keep_ttl {
            put = put.keep_ttl();
        }
        if let Some(Span(ttl)) = self.ttl {
            put = put.ttl(ttl);
        }
        if let Some(lease) = self.lease {
            put = put.lease(lease);
        }
        if let Some(content_type) = self.content_type {
            put = put.content_type(content_type.0);
        }
        let done = put.await?;
        match format {
            Format::Json => output::print_json(&done)?,
            Format::Plain => output::print_line(&done.revision.to_string())?,
            Format::Table => {
                let verb = if done.created { "created" } else { "updated" };
                let key = output::escape_bytes(done.key.as_bytes());
                output::print_line(&format!("{verb} {key} at revision {}", done.revision))?;
            }
        }
        Ok(())
    }
}

/// Returns the value from the command line, or reads it from standard input if `given` is `None` or `-`. After `--`,
/// that is a value too, so that `put -- "$KEY" "$VALUE"` works for every value.
pub(crate) fn read_value_from_arg_or_stdin(given: Option<OsString>, command: &str) -> Result<Vec<u8>, Failure> {
    // clap does not tell where `--` was. The value is the last positional argument, so it follows `--` if anything does.
    let is_literal = std::env::args_os().skip_while(|arg| arg != "--").nth(1).is_some();
    match given {
        Some(text) if text != "-" || is_literal => Ok(text.into_vec()),
        _ => read_value_from_stdin(command),
    }
}

/// Reads a value from standard input. Empty input is an error, because it usually means that a redirection, `docker
/// exec -i` or a variable is missing, and would overwrite the key with an empty value.
fn read_value_from_stdin(command: &str) -> Result<Vec<u8>, Failure> {
    let input = io::stdin().lock();
    if input.is_terminal() {
        writeln!(io::stderr(), "muster: type the value, then press ctrl-D")?;
    }
    let value = text::read_bytes(input, text::MAX_CONTENT_BYTES)
        .map_err(|error| Failure::from_file_error("-".as_ref(), &error).with_context("nothing was written"))?;
    if value.is_empty() {
        let hint = format!("To store an empty value, write `{command} KEY \"\"`.");
        return Err(Failure::new(Status::Usage, format!("standard input is empty; nothing was written\n{hint}")));
    }
    Ok(value)
}
