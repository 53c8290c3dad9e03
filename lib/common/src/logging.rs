//! Logging setup for the servers and the CLI.
//!
//! ```
//! # let (leader, term) = ("n2", 7);
//! log::info!(event = "leader_elected", leader, term; "{leader} is the leader in term {term}");
//! ```
//!
//! - The text format shows only the message, so the message must be complete without the fields.
//! - The JSON format adds each key-value as a top-level field. Numbers and booleans keep their type, and `None` is
//!   omitted.
//! - A field has the same meaning and type in every line. `docs/reference/logs.md` lists the fields and the events.
//! - Neither a message nor a field may contain a secret or the value of a key.

use std::fmt::Display;
use std::io::Write;
use std::sync::{OnceLock, PoisonError, RwLock};

use env_logger::Builder;
use env_logger::fmt::ConfigurableFormat;
use log::kv::{self, VisitSource, VisitValue};
use log::{LevelFilter, Log, Metadata, Record};
use serde_json::Value;

use crate::paths::{shown_message, with_given_paths};

/// The default log levels of libraries that are too verbose for operators. `RUST_LOG` can override these levels.
const NOISY_LIBRARIES: [(&str, LevelFilter); 7] = [
    // actix_http logs a warning for every malformed request.
    ("actix_http", LevelFilter::Off),
    ("actix_server", LevelFilter::Warn),
    // The storage layer logs lsm-tree's errors itself.
    ("lsm_tree", LevelFilter::Off),
    // It logs each retry, and the archiver reports the final error.
    ("object_store", LevelFilter::Off),
    // openraft warns several times a second while a node is dead.
    ("openraft", LevelFilter::Off),
    // It logs each rejected certificate, and the archiver reports that with its cure.
    ("rustls_platform_verifier", LevelFilter::Off),
    ("tracing", LevelFilter::Off),
];

/// The format of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// One JSON object per line, with fields such as node, peer, term and user.
    Json,
}

/// The fields that identify this process in every JSON line, as far as they are known.
#[derive(Debug, Default)]
struct NodeFields {
    name: Option<String>,
    id: Option<String>,
    cluster: Option<String>,
}

static NODE: RwLock<NodeFields> = RwLock::new(NodeFields { name: None, id: None, cluster: None });

static OBSERVER: OnceLock<fn(&Record<'_>)> = OnceLock::new();

/// Passes each line to the observer, and then to the real logger.
struct ObservedLogger(env_logger::Logger);

impl Log for ObservedLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if let Some(observe) = OBSERVER.get() {
            observe(record);
        }
        self.0.log(record);
    }

    fn flush(&self) {
        self.0.flush();
    }
}

/// Starts logging to standard error at `level`, unless `RUST_LOG` overrides it.
pub fn init_logger(level: LevelFilter, format: LogFormat) {
    let mut builder = logger_builder(level, &std::env::var("RUST_LOG").unwrap_or_default());
    if format == LogFormat::Json {
        builder.format(|out, record| {
            let node = NODE.read().unwrap_or_else(PoisonError::into_inner);
            let line = format_json(out.timestamp_millis(), &node, record);
            writeln!(out, "{line}")
        });
    } else {
        let text = ConfigurableFormat::default();
        builder.format(move |out, record| {
            let message = shown_message(&record.args().to_string());
            text.format(out, &record.to_builder().args(format_args!("{message}")).build())
        });
    }
    let logger = builder.build();
    log::set_max_level(logger.filter());
    // This fails only if the program has a logger already.
    let _: Result<_, _> = log::set_boxed_logger(Box::new(ObservedLogger(logger)));
}

/// Calls `observe` for each line at the level `info` or above, even if `RUST_LOG` hides the line. Call this once, after
/// [`init_logger`]. The observer must neither block nor log.
pub fn observe_lines(observe: fn(&Record<'_>)) {
    OBSERVER.get_or_init(|| observe);
    log::set_max_level(log::max_level().max(LevelFilter::Info));
}

/// Sets the field `node` in all subsequent JSON log lines.
pub fn set_node_name(name: &str) {
    NODE.write().unwrap_or_else(PoisonError::into_inner).name = Some(name.to_owned());
}

/// Sets the field `node_id` in all subsequent JSON log lines.
pub fn set_node_id(id: impl Display) {
    NODE.write().unwrap_or_else(PoisonError::into_inner).id = Some(id.to_string());
}

/// Sets the field `cluster` in all subsequent JSON log lines, or removes it if the node belongs to no cluster.
pub fn set_cluster_id(id: Option<impl Display>) {
    NODE.write().unwrap_or_else(PoisonError::into_inner).cluster = id.map(|id| id.to_string());
}

fn logger_builder(level: LevelFilter, wanted: &str) -> Builder {
    // Anything after a slash is env_logger's message filter, not a directive.
    let directives = wanted.split('/').next().unwrap_or_default().split(',');
    let general = directives.filter_map(|directive| directive.trim().parse().ok()).next_back().unwrap_or(level);
    let mut builder = Builder::new();
    builder.filter_level(general);
    for (library, quiet) in NOISY_LIBRARIES {
        builder.filter_module(library, quiet.min(general));
    }
    builder.parse_filters(wanted);
    builder
}

/// Formats a record as a JSON object: the four standard fields, then the node's fields, then the record's key-values.
fn format_json(time: impl Display, node: &NodeFields, record: &Record<'_>) -> String {
    let mut line = JsonLine::default();
    line.add_field("time", time.to_string());
    line.add_field("level", record.level().as_str().to_lowercase());
    line.add_field("target", record.target());
    line.add_field("message", with_given_paths(&record.args().to_string()));
    line.add_field("node", node.name.as_deref());
    line.add_field("node_id", node.id.as_deref());
    line.add_field("cluster", node.cluster.as_deref());
    // If a key-value cannot be read, still write the rest of the line.
    let _: Result<_, _> = record.key_values().visit(&mut line);
    let fields: Vec<String> =
        line.fields.into_iter().map(|(name, value)| format!("{}:{value}", Value::String(name))).collect();
    format!("{{{}}}", fields.join(","))
}

/// The fields of a JSON log line, in insertion order. This is not a `serde_json::Map`, which would sort them by name.
#[derive(Debug, Default)]
struct JsonLine {
    fields: Vec<(String, Value)>,
}

impl JsonLine {
    /// Appends a field, unless its value is null or its name is already taken.
    fn add_field(&mut self, name: &str, value: impl Into<Value>) {
        let value = value.into();
        if !value.is_null() && self.fields.iter().all(|(taken, _)| taken != name) {
            self.fields.push((name.to_owned(), value));
        }
    }
}

impl<'kvs> VisitSource<'kvs> for JsonLine {
    fn visit_pair(&mut self, key: kv::Key<'kvs>, value: kv::Value<'kvs>) -> Result<(), kv::Error> {
        let mut json = JsonValue(Value::Null);
        value.visit(&mut json)?;
        self.add_field(key.as_str(), json.0);
        Ok(())
    }
}

/// Converts the value of a structured log field to JSON. Anything but a number, a boolean or `None` becomes a string.
struct JsonValue(Value);

impl VisitValue<'_> for JsonValue {
    fn visit_any(&mut self, value: kv::Value<'_>) -> Result<(), kv::Error> {
        self.0 = if let Some(boolean) = value.to_bool() {
            boolean.into()
        } else if let Some(number) = value.to_u64() {
            number.into()
        } else if let Some(number) = value.to_i64() {
            number.into()
        } else if let Some(number) = value.to_f64() {
            number.into()
        } else {
            with_given_paths(&value.to_string()).into()
        };
        Ok(())
    }

    fn visit_null(&mut self) -> Result<(), kv::Error> {
        self.0 = Value::Null;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use log::Level;
    use log::kv::ToValue;

    use super::*;

    /// Formats a warning with these key-values, and returns what follows the four standard fields.
    fn format_fields(node: &NodeFields, fields: &[(&str, kv::Value<'_>)]) -> String {
        let message = format_args!("a \"quoted\"\nline");
        let record = Record::builder().level(Level::Warn).target("raft").args(message).key_values(&fields).build();
        let line = format_json("noon", node, &record);
        serde_json::from_str::<Value>(&line).expect(&line);
        let standard = r#"{"time":"noon","level":"warn","target":"raft","message":"a \"quoted\"\nline""#;
        line.strip_prefix(standard).expect(&line).to_owned()
    }

    #[test]
    fn fields_keep_their_order_and_type() {
        let fields = [
            ("term", 7_u64.into()),
            ("offset", (-3).into()),
            ("duration_ms", Duration::from_secs(2).as_millis().into()),
            ("ratio", 0.5.into()),
            ("stale", true.into()),
            ("user", "7".into()),
            ("peer", None::<&str>.to_value()),
            ("key", kv::Value::from_display(&"a\"b")),
        ];
        assert_eq!(
            format_fields(&NodeFields::default(), &fields),
            r#","term":7,"offset":-3,"duration_ms":2000,"ratio":0.5,"stale":true,"user":"7","key":"a\"b"}"#
        );
    }

    #[test]
    fn key_values_never_replace_the_standard_fields_or_those_of_the_node() {
        let node = NodeFields { name: Some("n1".to_owned()), id: Some("1".to_owned()), cluster: None };
        let fields =
            ["time", "level", "target", "message", "node", "node_id", "cluster"].map(|name| (name, "x".into()));
        assert_eq!(format_fields(&node, &fields), r#","node":"n1","node_id":"1","cluster":"x"}"#);
    }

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
