//! `muster cluster config`

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use muster_client::Client;

use crate::failure::Failure;
use crate::output::{self, Format};

/// Show or change the replicated configuration
///
/// The configuration applies to all nodes. The flags --voters and --replace-after only set a new cluster's initial
/// values.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster cluster config
  muster cluster config voters
  muster cluster config voters 3
  muster cluster config min-voters 5
  muster cluster config replace-after 10m
  muster cluster config history-keep 24h")]
pub(crate) struct Config {
    /// The value to show or change
    #[arg(value_enum)]
    name: Option<Setting>,

    /// The new value
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    value: Option<String>,
}

/// A value of the configuration.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Setting {
    /// The number of voting members [default: 5]. Five voters tolerate two failures
    Voters,
    /// The minimum number of voters [default: 3]. A voter that is down is not demoted if that would leave fewer. With
    /// 5, every write is stored on at least three disks
    #[value(alias = "min_voters")]
    MinVoters,
    /// How long a node must be down before its ring data moves to other nodes, at least 1s [default: 5m]
    #[value(alias = "replace_after")]
    ReplaceAfter,
    /// How long the history keeps a revision, at least 1s. `auto` keeps an hour, and up to 30 days within 64MiB
    /// [default: auto]
    #[value(alias = "history_keep")]
    HistoryKeep,
    /// The size limit of the history, at least 1MiB. Above it, the oldest revisions are dropped before history-keep has
    /// passed [default: 8GiB]
    #[value(alias = "history_size")]
    HistorySize,
    /// How often each node scrubs its disk and compares its data with the other replicas, at least 1s [default: 24h]
    #[value(alias = "check_interval")]
    CheckInterval,
    /// How much a scrub reads per second, at least 1MiB. `muster cluster check` reads eight times as fast [default: 8MiB]
    #[value(alias = "scrub_rate")]
    ScrubRate,
    /// Whether a node that cannot repair its data quarantines it and rejoins as a new node: on or off [default: on]
    #[value(alias = "auto_rebuild")]
    AutoRebuild,
}

/// The names of the settings, in the order of the variants of [`Setting`].
const NAMES: [&str; 8] = [
    "voters",
    "min-voters",
    "replace-after",
    "history-keep",
    "history-size",
    "check-interval",
    "scrub-rate",
    "auto-rebuild",
];

impl Config {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let one = match (self.name, self.value) {
            (Some(name), Some(value)) => {
                client.set_config(&NAMES[name as usize].replace('-', "_"), value).await?;
                None
            }
            (name, _) => name,
        };
        let config = client.config().await?;
        if format == Format::Json {
            return Ok(output::print_json(&config)?);
        }
        let min_voters = config.min_voters.map_or("-".to_owned(), |count| count.to_string());
        let values = [
            config.voters.to_string(),
            min_voters,
            config.replace_after,
            config.history_keep,
            config.history_size,
            config.check_interval.unwrap_or("-".to_owned()),
            config.scrub_rate.unwrap_or("-".to_owned()),
            config.auto_rebuild.map_or("-", |is_on| if is_on { "on" } else { "off" }).to_owned(),
        ];
        let mut rows = NAMES.into_iter().zip(&values).map(|(name, value)| [name.to_owned(), value.clone()]);
        match (one, format) {
            (Some(name), _) => output::print_line(&values[name as usize])?,
            (None, Format::Plain) => rows.try_for_each(output::print_tab_separated)?,
            (None, Format::Table | Format::Json) => {
                output::print_table(["NAME", "VALUE"], &rows.map(|row| row.map(Into::into)).collect::<Vec<_>>(), true)?;
            }
        }
        Ok(())
    }
}
