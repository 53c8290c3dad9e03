//! `muster whoami`

use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use muster_client::api::time::Time;
use muster_client::api::users::Identity;
use muster_common::settings::{ADDRESSES, ClientSettings, Setting};
use muster_common::tls;
use muster_doctor::words::format_age;
use serde_json::{Value, json};
use x509_cert::Certificate;
use x509_cert::der::Decode;

use crate::connect::{ConnectOptions, DEFAULT_ENDPOINT};
use crate::failure::Failure;
use crate::output::{self, Format};

/// Show which cluster and which user a command would reach, and why
///
/// Each row names its source: a flag, a variable, a file, a context, or the cluster itself.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster whoami
  muster --context staging whoami")]
pub(crate) struct Whoami {}

/// One row of the output.
struct Fact {
    name: &'static str,
    /// For JSON.
    value: Value,
    /// For a table.
    text: String,
    source: String,
}

/// The source of what only the cluster knows.
const CLUSTER: &str = "the cluster";

impl Whoami {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let settings = connect.settings();
        let client = connect.build_client()?;
        let mut facts = describe_addresses(settings);
        let identity = client.identity().await.map_err(|error| {
            // The sources matter most when the command does not work.
            let addresses = settings.find(&ADDRESSES).map_or("the default", |(_, it)| &it.label);
            let identity = settings.identity().map_or("nowhere", |(_, it)| &it.label);
            Failure::from(error)
                .with_context(&format!("the address comes from {addresses}, and the identity from {identity}"))
        })?;
        let name_source = settings.get("cluster").map_or(CLUSTER, |it| &it.label);
        facts.push(Fact::new("cluster", &identity.cluster_name, name_source));
        facts.extend(client.cluster_id().map(|id| Fact::new("cluster_id", &id.to_string(), CLUSTER)));
        facts.extend(describe_user(settings, &identity));
        facts.push(describe_expiry(connect, &identity)?);
        Ok(print_facts(facts, format)?)
    }
}

impl Fact {
    fn new(name: &'static str, text: &str, source: &str) -> Self {
        Self { name, value: text.into(), text: text.to_owned(), source: source.to_owned() }
    }
}

fn describe_addresses(settings: &ClientSettings) -> Vec<Fact> {
    let mut facts = Vec::new();
    if let Some((name, Setting { label, .. })) = settings.text("context").zip(settings.get("context")) {
        facts.push(Fact::new("context", name, label));
    }
    for (name, key) in ["endpoints", "registries"].into_iter().zip(ADDRESSES) {
        if let Some(Setting { label, .. }) = settings.get(key) {
            let list = settings.list(key);
            facts.push(Fact { value: json!(list), ..Fact::new(name, &list.join(","), label) });
        }
    }
    if settings.addresses().is_empty() {
        facts
            .push(Fact { value: json!([DEFAULT_ENDPOINT]), ..Fact::new("endpoints", DEFAULT_ENDPOINT, "the default") });
    }
    facts
}

fn describe_user(settings: &ClientSettings, identity: &Identity) -> [Fact; 2] {
    let user = match (&identity.user, settings.identity()) {
        (Some(user), Some((_, setting))) => Fact::new("user", user, &setting.label),
        (Some(user), None) => Fact::new("user", user, CLUSTER),
        (None, _) => Fact { value: Value::Null, ..Fact::new("user", "none; authentication is off", CLUSTER) },
    };
    let roles = Vec::from_iter(identity.roles.iter().map(String::as_str));
    let text = if roles.is_empty() { "none".to_owned() } else { roles.join(",") };
    [user, Fact { value: json!(roles), ..Fact::new("roles", &text, CLUSTER) }]
}

/// Describes when the first of the token and the certificate expires.
fn describe_expiry(connect: &ConnectOptions, identity: &Identity) -> Result<Fact, Failure> {
    let settings = connect.settings();
    // The node knows the expiry of a profile, but not that of another certificate.
    let mut of_certificate = None;
    if let Some((cert, key)) = connect.credentials_without_login()?.identity
        && let Some((_, setting)) = settings.find(&["profile", "cert"])
        && let Ok(certified) = tls::load_certified_key(&cert, &key)
        && let Some(Ok(certificate)) = certified.cert.first().map(|der| Certificate::from_der(der))
    {
        of_certificate =
            Some((certificate.tbs_certificate().validity().not_after.to_unix_duration().as_secs(), setting));
    }
    let of_login = identity.expires.zip(settings.identity().map(|(_, setting)| setting));
    let Some((second, setting)) = of_certificate.into_iter().chain(of_login).min_by_key(|(second, _)| *second) else {
        // One of etcd's tokens lasts while it is used, and has no fixed end.
        let text = if settings.find(&["token", "token-file"]).is_some() && identity.user.is_some() {
            "unknown"
        } else {
            "never"
        };
        let source = settings.identity().map_or(CLUSTER, |(_, setting)| &setting.label);
        return Ok(Fact { value: Value::Null, ..Fact::new("expires", text, source) });
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let (time, left) = (Time::At(second).to_string(), std::time::Duration::from_secs(second).saturating_sub(now));
    Ok(Fact { text: format!("{time}, in {}", format_age(left)), ..Fact::new("expires", &time, &setting.label) })
}

fn print_facts(facts: Vec<Fact>, format: Format) -> std::io::Result<()> {
    let to_row = |fact: Fact| [fact.name.replace('_', " "), fact.text, fact.source];
    match format {
        Format::Json => {
            let fields =
                facts.into_iter().map(|it| (it.name.to_owned(), json!({"value": it.value, "source": it.source})));
            output::print_json(&serde_json::Map::from_iter(fields))
        }
        Format::Plain => facts.into_iter().map(to_row).try_for_each(output::print_tab_separated),
        Format::Table => {
            let rows = Vec::from_iter(facts.into_iter().map(|fact| to_row(fact).map(Into::into)));
            output::print_table(["WHAT", "VALUE", "SOURCE"], &rows, true)
        }
    }
}
