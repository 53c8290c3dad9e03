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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_client::api::quantity::{Size, Span};
    use muster_client::api::time::Time;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn every_printed_setting_is_read_back() {
        let seed = muster_test_support::seeds::first(1);
        let mut random = StdRng::seed_from_u64(seed);
        for _ in 0..5_000 {
            // Numbers of every length, which are often a whole number of some unit.
            let unit = [1, 1_000, 60_000, 3_600_000, 1 << 10, 1 << 20, 1 << 30][random.random_range(0..7)];
            let number = (random.random::<u64>() >> random.random_range(0..64)) / unit * unit;
            let (span, size, switch) = (Span(Duration::from_millis(number)), Size(number), Switch(random.random()));
            assert_eq!(span.to_string().parse(), Ok(span), "seed {seed}");
            assert_eq!(size.to_string().parse(), Ok(size), "seed {seed}");
            assert_eq!(switch.to_string().parse(), Ok(switch), "seed {seed}");
            for time in [Time::Ago(span), Time::At(number % 250_000_000_000)] {
                assert_eq!(time.to_string().parse(), Ok(time), "seed {seed}");
            }
            for setting in settings::ALL {
                let texts = [span.to_string(), size.to_string(), switch.to_string(), number.to_string()];
                for stored in texts.iter().filter_map(|text| (setting.normalize)(text).ok()) {
                    assert_eq!((setting.normalize)(&stored).as_ref(), Ok(&stored), "seed {seed}");
                }
            }

            // Tables round sizes to two digits, and ages down to a whole unit.
            let Size(rounded) = output::format_size(number / 2).parse().unwrap();
            assert!(rounded.abs_diff(number / 2) <= number / 32, "seed {seed}: {number}");
            let Span(age) = output::format_age(span.0).parse().unwrap();
            assert!((span.0 / 2..=span.0).contains(&age), "seed {seed}: {number}");
        }
    }
}
