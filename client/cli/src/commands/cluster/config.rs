//! `muster cluster config`

use clap::Args;
use clap::builder::{NonEmptyStringValueParser, PossibleValue, PossibleValuesParser};
use muster_client::Client;
use muster_client::api::settings::{self, Switch};
use serde_json::Value;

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
    #[arg(value_parser = name_parser())]
    name: Option<String>,

    /// The new value
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    value: Option<String>,
}

/// Accepts the name of a setting, with hyphens or underscores.
fn name_parser() -> PossibleValuesParser {
    let name =
        |it: &settings::AnySetting| PossibleValue::new(it.name.replace('_', "-")).alias(it.name).help((it.help)());
    PossibleValuesParser::new(settings::ALL.iter().map(name))
}

impl Config {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let one = match (self.name.map(|name| name.replace('-', "_")), self.value) {
            (Some(name), Some(value)) => {
                client.admin().set_config(&name, value).await?;
                None
            }
            (name, _) => name,
        };
        let config = client.admin().config().await?;
        if format == Format::Json {
            return Ok(output::print_json(&config)?);
        }
        let config = serde_json::json!(config);
        let value = |name: &str| match &config[name] {
            Value::Bool(is_on) => Switch(*is_on).to_string(),
            Value::String(text) => text.clone(),
            number => number.to_string(),
        };
        let mut rows = settings::ALL.iter().map(|setting| [setting.name.replace('_', "-"), value(setting.name)]);
        match (one, format) {
            (Some(name), _) => output::print_line(&value(&name))?,
            (None, Format::Plain) => rows.try_for_each(output::print_tab_separated)?,
            (None, Format::Table | Format::Json) => {
                output::print_table(["NAME", "VALUE"], &rows.map(|row| row.map(Into::into)).collect::<Vec<_>>(), true)?;
            }
        }
        Ok(())
    }
}
