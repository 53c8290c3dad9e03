//! `muster render`
//!
//! ```text
//! keys at one revision ──> files ──> new version ──> validate ──> switch the link ──> reload
//! ```
//!
//! A failure before the switch leaves the published files alone. With `--watch`, every failed step is tried again.

mod content;
mod directory;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_client::api::Key;
use muster_client::api::quantity::Span;
use muster_client::http::{Cache, Change};
use serde_json::json;
use tokio::time::timeout;

use self::content::Templates;
use self::directory::Directory;
use super::{PrefixContents, directory_prefix_parser};
use crate::child::{KILL_GRACE_PERIOD, SupervisedCommand, TerminationSignals};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// The pause after a failed update starts at the first duration, and doubles up to the second.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];
/// How often an idle `--watch` checks whether it still hears from the cluster.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Write the keys with a prefix as files
///
/// DIR becomes a symbolic link to a hidden directory next to it. Each update writes a new directory and switches the
/// link, so the files are always those of one revision. If the cluster is unreachable or an update fails, the last good
/// files stay.
#[derive(Debug, Args)]
#[command(after_help = r#"Examples:
  muster render shop/ /etc/shop/config
  muster render web/ /etc/nginx/muster --watch \
      --validate 'nginx -t -c "$MUSTER_RENDER_DIR/nginx.conf"' --reload 'nginx -s reload'
  muster render services/api/ /etc/nginx/api --watch --template upstream.conf.j2"#)]
pub(crate) struct Render {
    /// The prefix of the keys. It must end with a slash
    #[arg(value_parser = directory_prefix_parser())]
    prefix: Key,

    /// Where the files appear. The first run creates this path
    #[arg(value_name = "DIR")]
    directory: PathBuf,

    /// Keep running, and update the files whenever the keys change
    #[arg(long)]
    watch: bool,

    /// Write the output of this Jinja template instead of one file per key. The file is named like the template,
    /// without .j2. The variable `keys` maps the keys, without the prefix, to their values. May be repeated
    #[arg(long, value_name = "FILE")]
    template: Vec<PathBuf>,

    /// A shell command that must succeed before new files are published. They are in $MUSTER_RENDER_DIR
    #[arg(long, value_name = "COMMAND")]
    validate: Option<String>,

    /// A shell command to run after new files are published. It is repeated until it has succeeded
    #[arg(long, value_name = "COMMAND")]
    reload: Option<String>,

    /// How long each of those commands may take
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    command_timeout: Span,

    /// With --watch: the least time between two updates
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    interval: Span,

    /// The permissions of the files, in octal
    #[arg(long, default_value = "600", value_parser = parse_mode)]
    mode: u32,

    /// Publish even if the prefix has no keys, which is otherwise taken for a mistake
    #[arg(long)]
    allow_empty: bool,
}

struct Renderer {
    options: Render,
    format: Format,
    templates: Option<Templates>,
    directory: Directory,
    signals: TerminationSignals,
    /// Whether a signal has arrived while a command was running.
    is_stopping: bool,
}

impl Render {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let templates = if self.template.is_empty() { None } else { Some(Templates::load(&self.template)?) };
        let directory = Directory::open(&self.directory, self.mode)
            .map_err(|error| Failure::from_file_error(&self.directory, &error))?;
        let contents = if self.watch { None } else { Some(PrefixContents::fetch(client, &self.prefix).await?) };
        let signals = TerminationSignals::install_handlers()?;
        let mut renderer = Renderer { options: self, format, templates, directory, signals, is_stopping: false };
        match contents {
            Some(contents) => renderer.update(&contents).await,
            None => {
                let cache = client.cache(&renderer.options.prefix).await;
                renderer.follow(&cache).await;
                Ok(())
            }
        }
    }
}

impl Renderer {
    /// Keeps the files current until a signal arrives.
    async fn follow(&mut self, cache: &Cache) {
        let mut changes = cache.changes();
        let mut retry_delay = None;
        let mut reported = None;
        // The next notification is relative to this snapshot, so no newer one may be published before it.
        let mut latest = None;
        while !self.is_stopping {
            let change = tokio::select! {
                _ = self.signals.recv() => return,
                change = timeout(retry_delay.unwrap_or(CONTACT_CHECK_INTERVAL), changes.next()) => change,
            };
            let is_due = match change {
                Ok(Change::Keys { snapshot, .. } | Change::ClusterReplaced { snapshot, .. }) => {
                    latest = Some(snapshot);
                    true
                }
                Ok(Change::Failed(_)) | Err(_) => retry_delay.is_some(),
            };
            let problem = describe_lost_contact(cache);
            if problem != reported {
                log::warn!("{}", problem.as_deref().unwrap_or("receiving changes again"));
                reported = problem;
            }
            let (true, Some(snapshot)) = (is_due, &latest) else { continue };

            let contents = PrefixContents::new(&self.options.prefix, snapshot.revision(), snapshot.iter().cloned());
            retry_delay = self.update(&contents).await.err().map(|failure| {
                log::warn!("{}", failure.message());
                let [first, longest] = RETRY_DELAYS;
                retry_delay.map_or(first, |delay| longest.min(2 * delay))
            });
            if !self.is_stopping {
                self.is_stopping = timeout(self.options.interval.0, self.signals.recv()).await.is_ok();
            }
        }
    }

    /// Publishes `contents` if they differ from the published files, and reloads the program if it is behind.
    async fn update(&mut self, contents: &PrefixContents) -> Result<(), Failure> {
        let revision = contents.revision;
        let published = self.publish(contents).await;
        // A reload that has failed earlier is due even if the newest files are invalid.
        let reloaded = if self.is_stopping { Ok(()) } else { self.reload_if_behind().await };
        published.map_err(|failure| failure.with_context(&format!("did not publish revision {revision}"))).and(reloaded)
    }

    async fn publish(&mut self, contents: &PrefixContents) -> Result<(), Failure> {
        if contents.entries.is_empty() && !self.options.allow_empty {
            return Err(Failure::new(Status::NotFound, "the prefix has no keys; if that is right, add --allow-empty"));
        }
        let files = match &self.templates {
            Some(templates) => templates.render(contents)?,
            None => content::files_from_keys(contents)?,
        };
        if self.directory.has_published(&files) {
            return Ok(());
        }

        // This also removes what a kill or a failed attempt has left. The version that is replaced now stays until the
        // next update, because a program may still be reading it.
        self.directory.delete_old_versions()?;
        let version = self.directory.write_version(contents.revision, &files)?;
        if let Some(command) = self.options.validate.clone() {
            self.run_command("--validate", command, &version).await?;
        }
        self.directory.publish(&version)?;

        let (revision, count) = (contents.revision, files.len());
        // The files matter more than a closed standard output.
        let _: Result<_, _> = match self.format {
            Format::Json => output::print_json(&json!({ "revision": revision, "files": count })),
            Format::Table | Format::Plain => output::print_line(&format!(
                "published revision {revision}: {}",
                output::format_count(count, "file", "files")
            )),
        };
        Ok(())
    }

    async fn reload_if_behind(&mut self) -> Result<(), Failure> {
        if let (Some(command), Some(version)) = (self.options.reload.clone(), self.directory.current_version()?)
            && self.directory.reloaded_version().as_ref() != Some(&version)
        {
            self.run_command("--reload", command, &version).await?;
            self.directory.record_reload(&version)?;
        }
        Ok(())
    }

    async fn run_command(&mut self, flag: &str, command: String, version: &Path) -> Result<(), Failure> {
        let prepare = |command: &mut Command| {
            command.env("MUSTER_RENDER_DIR", version).stdin(Stdio::null());
        };
        let mut running = SupervisedCommand::start(&["/bin/sh".into(), "-c".into(), command.into()], prepare)?;
        let limit = self.options.command_timeout;
        let ended = timeout(limit.0, running.wait(&mut self.signals)).await;
        self.is_stopping |= running.signal.is_some();
        let problem = match ended {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(status) => format!("failed ({})", status?),
            Err(_) => {
                running.stop(KILL_GRACE_PERIOD).await;
                format!("took longer than --command-timeout, which is {limit}")
            }
        };
        Err(Failure::new(Status::Failed, format!("the command of {flag} {problem}")))
    }
}

/// Returns why the cache is not receiving changes, if it is not.
fn describe_lost_contact(cache: &Cache) -> Option<String> {
    let is_stale = cache.snapshot().is_none_or(|snapshot| snapshot.is_stale());
    let cause = cache.error().map(|error| error.to_string());
    let cause = cause.or(is_stale.then(|| "the cluster is unreachable, or has no leader".to_owned()))?;
    Some(format!("the files stay as they are: {cause}"))
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let is_valid = |mode: &u32| *mode <= 0o777 && mode & 0o400 != 0;
    u32::from_str_radix(text, 8)
        .ok()
        .filter(is_valid)
        .ok_or("expected permissions that let the owner read, such as 640")
}
