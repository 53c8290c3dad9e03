//! `muster render`
//!
//! ```text
//! keys at one revision ──> files ──> new version ──> validate ──> switch the link ──> reload
//! ```
//!
//! A failure before the switch leaves the published files alone. With `--watch`, every failed step is tried again.

mod access;
mod content;
mod directory;
mod follower;
mod handle;
mod origin;
mod template;
mod version;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Args;
use clap::builder::TypedValueParser;
use muster_client::api::Key;
use muster_client::api::quantity::Span;
use muster_client::{Client, Snapshot};
use muster_common::settings::Text;
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use self::access::Access;
use self::directory::Directory;
use self::follower::Follower;
use self::origin::Selection;
use self::template::Templates;
use self::version::Files;
use super::{PrefixContents, directory_prefix_parser};
use crate::child::{self, Grace, KILL_GRACE_PERIOD, SupervisedCommand, TerminationSignals};
use crate::commands::overwrite;
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// The pause after a failed update starts at the first duration, and doubles up to the second.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];
/// How often an idle `--watch` checks whether the files are intact.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// Write the keys with a prefix as files
///
/// DIR gets the layout of a Kubernetes volume: each name is a symbolic link into DIR/..data, and an update switches that
/// one link, so the files are always those of one revision. If the cluster is unreachable or an update fails, the last
/// good files stay. If the cluster has lost its data, its last files are kept in a hidden directory.
#[derive(Debug, Args)]
#[command(after_help = r#"Examples:
  muster render shop/ /etc/shop/config
  muster render web/ /etc/nginx/muster --watch \
      --validate 'nginx -t -c "$MUSTER_RENDER_DIR/nginx.conf"' --reload 'nginx -s reload'
  muster render lb/ /etc/haproxy --only haproxy.cfg --group haproxy --mode 640
  muster render services/api/ /etc/nginx/api --watch --template upstream.conf.j2"#)]
pub(crate) struct Render {
    /// The prefix of the keys. It must end with a slash
    #[arg(value_parser = directory_prefix_parser())]
    prefix: Key,

    /// Where the files appear. If it has other files, name the new ones with --only or --template
    #[arg(value_name = "DIR")]
    directory: PathBuf,

    /// Keep running, and update the files whenever the keys change
    #[arg(long)]
    watch: bool,

    /// Write the output of this Jinja template instead of one file per key. The file is named like the template,
    /// without .j2. The variable `keys` maps the keys, without the prefix, to their values. May be repeated
    #[arg(long, value_name = "FILE")]
    template: Vec<PathBuf>,

    /// Write only the key PREFIX/NAME, or the keys under PREFIX/NAME/. May be repeated
    #[arg(long, value_name = "NAME", value_parser = parse_name, conflicts_with = "template")]
    only: Vec<String>,

    /// A shell command that must succeed before new files are published. They are in $MUSTER_RENDER_DIR
    // An empty command, as from an unset variable, would pass any files.
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new().map(Text))]
    validate: Option<Text>,

    /// A shell command to run after new files are published. It is repeated until it has succeeded
    #[arg(long, value_name = "COMMAND")]
    reload: Option<Text>,

    /// How long each of those commands may take
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    command_timeout: Span,

    /// With --watch: the least time between two updates
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    interval: Span,

    /// Wait for a random time up to this long before replacing files, so that machines do not all reload at once
    #[arg(long, value_name = "DURATION", default_value = "0s")]
    splay: Span,

    /// With --watch: exit if the cluster still refuses the credentials after this time
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    refusal_timeout: Span,

    #[command(flatten)]
    access: Access,

    /// Publish even if the prefix or a name of --only has no keys, which is otherwise taken for a mistake
    #[arg(long)]
    allow_empty: bool,

    /// Delete the files that another `muster render` has published in DIR, with another prefix or other names
    #[arg(long)]
    replace: bool,
}

struct Renderer {
    options: Render,
    client: Client,
    format: Format,
    templates: Option<Templates>,
    directory: Directory,
    signals: TerminationSignals,
    /// The signal that ends this program, once it has arrived.
    stop_signal: Option<Signal>,
    /// The files as the last successful update has left them.
    intact_files: Option<Files>,
}

impl Render {
    pub(crate) async fn run(self, connect: ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = connect.build_client()?;
        let templates = if self.template.is_empty() { None } else { Some(Templates::load(&self.template)?) };
        let directory = self.open_directory(templates.as_ref())?;
        let mut contents = None;
        if !self.watch {
            sleep(self.random_delay(&directory)).await;
            contents = Some(PrefixContents::fetch(&client, &self.prefix).await?);
        }
        let (prefix, refusal_timeout) = (self.prefix.clone(), self.refusal_timeout);
        let signals = TerminationSignals::install_handlers()?;
        let mut renderer = Renderer {
            options: self,
            client: client.clone(),
            format,
            templates,
            directory,
            signals,
            stop_signal: None,
            intact_files: None,
        };
        if let Some(contents) = contents {
            return renderer.update(&contents, client.cluster_id()).await;
        }

        let (latest, snapshots) = watch::channel(None);
        let follower = tokio::spawn(Follower { connect, prefix, refusal_timeout, latest }.run(client));
        renderer.follow(snapshots).await?;
        match renderer.stop_signal {
            Some(Signal::TERM | Signal::INT) => Ok(()),
            // Other signals are not a request to stop, so a supervisor must see a failure.
            Some(signal) => Err(Failure::from_signal(signal, "ended by a signal; the files stay as they are")),
            None => Err(follower.await.map_err(std::io::Error::from)?),
        }
    }

    fn open_directory(&self, templates: Option<&Templates>) -> Result<Directory, Failure> {
        let names = self.only.iter().map(String::as_str).chain(templates.into_iter().flat_map(Templates::names));
        let names = names.map(str::to_owned).collect();
        let selection = Selection { prefix: self.prefix.clone(), names, has_templates: templates.is_some() };
        let directory = Directory::open(&self.directory, self.access, selection)
            .map_err(|error| Failure::from_file_error(&self.directory, &error))?;
        if !self.replace {
            directory.check_takeover()?;
        }
        Ok(directory)
    }

    /// Returns the delay of `--splay`. A program that has no files yet does not have to wait.
    fn random_delay(&self, directory: &Directory) -> Duration {
        directory.current_version().map_or(Duration::ZERO, |_| self.splay.0.mul_f64(rand::random()))
    }
}

impl Renderer {
    /// Keeps the files current until a signal arrives or the snapshots end.
    async fn follow(&mut self, mut snapshots: watch::Receiver<Option<Snapshot>>) -> Result<(), Failure> {
        let mut retry_delay = None;
        while let Some(event) = self.idle(timeout(retry_delay.unwrap_or(REPAIR_INTERVAL), snapshots.changed())).await? {
            let delay = match event {
                Ok(Ok(())) => self.options.random_delay(&self.directory),
                Ok(Err(_closed)) => break,
                Err(_elapsed) if retry_delay.is_some() => Duration::ZERO,
                Err(_elapsed) if self.needs_repair() => {
                    log::warn!("the files were edited or deleted; restoring them");
                    Duration::ZERO
                }
                Err(_elapsed) => continue,
            };
            if self.idle(sleep(delay)).await?.is_none() {
                break;
            }
            if !self.directory.is_in_place() {
                self.directory = self.options.open_directory(self.templates.as_ref())?;
            }
            let Some(snapshot) = snapshots.borrow_and_update().clone() else { continue };

            let contents = PrefixContents::new(&self.options.prefix, snapshot.revision(), snapshot.iter().cloned());
            retry_delay = self.update(&contents, snapshot.cluster_id()).await.err().map(|failure| {
                log::warn!("{}", failure.message());
                let [first, longest] = RETRY_DELAYS;
                retry_delay.map_or(first, |delay| longest.min(2 * delay))
            });
            self.idle(sleep(self.options.interval.0)).await?;
        }
        Ok(())
    }

    /// Waits for `event`, and reaps the daemons of earlier commands meanwhile. Returns `None` once a signal has arrived.
    async fn idle<T>(&mut self, event: impl Future<Output = T>) -> Result<Option<T>, Failure> {
        if self.stop_signal.is_none() {
            tokio::select! {
                signal = self.signals.recv() => self.stop_signal = Some(signal),
                Err(error) = child::reap_orphans() => return Err(error.into()),
                result = event => return Ok(Some(result)),
            }
        }
        Ok(None)
    }

    fn needs_repair(&self) -> bool {
        !self.directory.is_in_place() || self.intact_files.as_ref().is_some_and(|it| !self.directory.has_published(it))
    }

    /// Publishes `contents` if they differ from the published files, and reloads the program if it is behind.
    async fn update(&mut self, contents: &PrefixContents, cluster: Option<Uuid>) -> Result<(), Failure> {
        let revision = contents.revision;
        let published = self.publish(contents, cluster).await;
        self.clean_up();
        // A reload that has failed earlier is due even if the newest files are invalid.
        let reloaded = if self.stop_signal.is_some() { Ok(()) } else { self.reload_if_behind().await };
        let files =
            published.map_err(|failure| failure.with_context(&format!("did not publish revision {revision}")))?;
        // If the user's own commands edit the files, repairing them would reload the program forever.
        let has_commands = self.options.validate.is_some() || self.options.reload.is_some();
        self.intact_files = Some(files).filter(|files| !has_commands || self.directory.has_published(files));
        reloaded
    }

    /// Deletes old files, and what a kill or a failed attempt has left. The version that the program has loaded stays.
    fn clean_up(&self) {
        let in_use = self.options.reload.as_ref().and_then(|_| self.directory.reloaded_version());
        if let Err(error) = self.directory.clean_up(in_use) {
            log::warn!("failed to delete old files: {error}");
        }
    }

    async fn publish(&mut self, contents: &PrefixContents, cluster: Option<Uuid>) -> Result<Files, Failure> {
        let Render { only, allow_empty, .. } = &self.options;
        let not_found = |what| {
            Failure::new(Status::NotFound, format!("the prefix has no {what}; if that is right, add --allow-empty"))
        };
        if contents.entries.is_empty() && !allow_empty {
            return Err(not_found("keys".to_owned()));
        }
        let files = match &self.templates {
            Some(templates) => templates.render(contents)?,
            None => content::files_from_keys(contents, only)?,
        };
        if !allow_empty && let Some(name) = only.iter().find(|name| !files.keys().any(|path| path.starts_with(name))) {
            return Err(not_found(format!("key {name:?}")));
        }
        if self.directory.has_published(&files) {
            self.directory.record_origin(cluster, None)?;
            return Ok(files);
        }

        let has_drafts = self.options.validate.is_some();
        let staged = self.directory.stage(&files, has_drafts)?;
        if let Some(command) = self.options.validate.clone() {
            self.run_command("--validate", command, &staged).await?;
        }
        // Record the last copy before the switch, because the next clean-up may come after a kill.
        let last_copy = self.find_last_copy(contents.revision, cluster).await?;
        self.directory.record_origin(cluster, last_copy.as_deref())?;
        if let Some(version) = last_copy {
            log::warn!(
                "the earlier files come from an unrelated cluster, or from revisions that this cluster has lost; they \
                 stay in {} until you delete them",
                self.directory.path().join(version).display()
            );
        }
        self.directory.publish(contents.revision, &files, has_drafts)?;

        let (revision, count) = (contents.revision, files.len());
        // The files matter more than a closed standard output.
        let _: Result<_, _> = match self.format {
            Format::Json => output::print_json(&json!({ "revision": revision, "files": count })),
            Format::Table | Format::Plain => output::print_line(&format!(
                "published revision {revision}: {}",
                output::format_count(count, "file", "files")
            )),
        };
        Ok(files)
    }

    /// Returns the published version if it may be the last copy of its keys, because `cluster` at `revision` does not
    /// continue the history that it comes from.
    async fn find_last_copy(&self, revision: u64, cluster: Option<Uuid>) -> Result<Option<OsString>, Failure> {
        let Some(version) = self.directory.current_version() else { return Ok(None) };
        let is_continued = match (self.directory.origin()?.and_then(|origin| origin.cluster), cluster) {
            (Some(old), Some(new)) if old != new => overwrite::has_replaced(&self.client, new, old).await == Ok(true),
            // This also covers a directory of release 6.0, whose cluster is unknown.
            _ => directory::revision_of(&version) <= Some(revision),
        };
        Ok((!is_continued).then_some(version))
    }

    async fn reload_if_behind(&mut self) -> Result<(), Failure> {
        if let (Some(command), Some(version)) = (self.options.reload.clone(), self.directory.current_version())
            && self.directory.reloaded_version().as_ref() != Some(&version)
        {
            self.run_command("--reload", command, &self.directory.path().join(&version)).await?;
            self.directory.record_reload(&version)?;
            self.clean_up();
        }
        Ok(())
    }

    async fn run_command(&mut self, flag: &str, command: Text, version: &Path) -> Result<(), Failure> {
        let prepare = |command: &mut Command| {
            command.env("MUSTER_RENDER_DIR", version).stdin(Stdio::null());
        };
        let grace = Grace { orderly: KILL_GRACE_PERIOD, if_killed: KILL_GRACE_PERIOD };
        let mut running = SupervisedCommand::start(&["/bin/sh".into(), "-c".into(), command.0.into()], grace, prepare)?;
        running.spares_daemons = true;
        let limit = self.options.command_timeout;
        let ended = timeout(limit.0, running.wait(&mut self.signals)).await;
        self.stop_signal = self.stop_signal.or(running.signal);
        running.finish(&mut self.signals).await;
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

fn parse_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim_end_matches('/');
    if name.is_empty() || name.contains('/') {
        return Err("expected one name without a slash; make the directories part of the prefix");
    }
    Ok(name.to_owned())
}
