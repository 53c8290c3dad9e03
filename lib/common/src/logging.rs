//! Logging setup for the servers and the CLI.

use std::io::Write;

use env_logger::Builder;
use log::LevelFilter;

/// Libraries that log more than an operator can use, and their log levels unless `RUST_LOG` names them.
const QUIET: [(&str, LevelFilter); 5] = [
    // actix_http logs a warning for every malformed request.
    ("actix_http", LevelFilter::Off),
    ("actix_server", LevelFilter::Warn),
    // The storage layer reports these errors itself.
    ("lsm_tree", LevelFilter::Off),
    // openraft warns several times a second while a node is dead.
    ("openraft", LevelFilter::Off),
    ("tracing", LevelFilter::Off),
];

/// The format of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Lines for people.
    #[default]
    Text,
    /// One object in each line, with time, level, target and message.
    Json,
}

/// Starts logging to standard error at `level`, unless `RUST_LOG` overrides it.
pub fn start(level: LevelFilter, format: LogFormat) {
    let mut builder = logger_builder(level, &std::env::var("RUST_LOG").unwrap_or_default());
    if format == LogFormat::Json {
        builder.format(|out, record| {
            let line = serde_json::json!({
                "time": out.timestamp_millis().to_string(),
                "level": record.level().as_str().to_lowercase(),
                "target": record.target(),
                "message": record.args().to_string(),
            });
            writeln!(out, "{line}")
        });
    }
    builder.init();
}

fn logger_builder(level: LevelFilter, wanted: &str) -> Builder {
    // Anything after a slash is env_logger's message filter, not a directive.
    let directives = wanted.split('/').next().unwrap_or_default().split(',');
    let general = directives.filter_map(|directive| directive.trim().parse().ok()).next_back().unwrap_or(level);
    let mut builder = Builder::new();
    builder.filter_level(general);
    for (library, quiet) in QUIET {
        builder.filter_module(library, quiet.min(general));
    }
    builder.parse_filters(wanted);
    builder
}

#[cfg(test)]
mod tests {
    use log::{Level, Log, Metadata};

    use super::*;

    #[test]
    fn libraries_are_quiet_unless_they_are_named() {
        let heard = |wanted: &str, target: &str, level: Level| {
            let logger = logger_builder(LevelFilter::Info, wanted).build();
            logger.enabled(&Metadata::builder().target(target).level(level).build())
        };
        for wanted in ["", "warn", "info", "debug", "muster_node=debug", "warn,muster_node=debug"] {
            assert!(heard(wanted, "muster_node", Level::Warn), "{wanted}");
            assert!(!heard(wanted, "openraft::core", Level::Error), "{wanted}");
            assert!(
                heard(wanted, "actix_server", Level::Warn) && !heard(wanted, "actix_server", Level::Info),
                "{wanted}"
            );
        }
        assert!(heard("", "muster_node", Level::Info) && !heard("warn", "muster_node", Level::Info));
        assert!(heard("openraft=debug", "openraft::core", Level::Debug));
        assert!(heard("openraft=debug", "muster_node", Level::Info), "the rest is as without it");
        assert!(!heard("off", "actix_server", Level::Error) && !heard("error", "actix_server", Level::Warn));
    }
}
