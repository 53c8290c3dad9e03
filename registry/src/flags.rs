//! The registry's flags.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use muster_api::quantity::Span;
use muster_common::logging::LogFormat;
use muster_listener::{AllowedNetworks, TlsFlags};

/// The service through which the nodes of a Muster cluster find each other.
///
/// Nodes register here and renew a lease. The registry tells a starting node where the other nodes are, and chooses the
/// node that bootstraps a new cluster. It stores no cluster data: clusters keep running without it, and their nodes can
/// even restart without it.
///
/// Every flag can also be set in the environment (MUSTER_HTTP for --http) or in a TOML file (http = "..."). Flags
/// override the environment, which overrides the file. RUST_LOG sets the log level, info by default.
#[derive(Parser, Debug, Clone, PartialEq, Eq)]
#[command(name = "muster-registry", version, max_term_width = 100)]
pub struct Flags {
    /// Where to listen, as IP:PORT.
    ///
    /// The default listens on every IPv4 interface. `[::]:8080` listens on every IPv6 interface and, on Linux, on the
    /// IPv4 ones too. Port 0 picks a free port and keeps it in the data directory for the next start.
    #[arg(long, value_name = "ADDR", env = "MUSTER_HTTP", default_value = "0.0.0.0:8080")]
    pub http: SocketAddr,

    /// The networks that an open registry serves.
    #[command(flatten)]
    pub allowed_networks: AllowedNetworks,

    /// Only accept requests for these host names, localhost and IP addresses.
    ///
    /// This protects against DNS rebinding. By default, an open registry that is not on loopback also accepts its own
    /// name, names without a dot, and those below .localhost, .local, .internal and .svc.
    #[arg(long, env = "MUSTER_ALLOWED_HOSTS", value_name = "NAME", value_delimiter = ',',
          value_parser = muster_listener::parse_host_name)]
    pub allowed_hosts: Vec<String>,

    /// The directory for the node list and the bootstrap records.
    ///
    /// It is created if it is missing, and only one registry at a time may use it. If it is lost while nodes run, the
    /// registry learns from them which clusters there are.
    #[arg(long, value_name = "DIR", env = "MUSTER_DATA_DIR", default_value = "./muster-registry")]
    pub data_dir: PathBuf,

    /// How long a node stays registered without a renewal.
    ///
    /// Between 300ms and 24h. Nodes renew after a third of it, or sooner in a small cluster. With a longer lease there
    /// are fewer requests. With a shorter lease, new nodes are given fewer addresses of dead nodes.
    #[arg(long, value_name = "DURATION", env = "MUSTER_LEASE", default_value = "5s", value_parser = parse_lease)]
    pub lease: Duration,

    /// TLS.
    #[command(flatten)]
    pub tls: TlsFlags,

    /// Allow starting without --secret or --tls-client-ca, even if the data directory was previously used with one of
    /// them.
    ///
    /// Off by default, so that a forgotten flag cannot open a secured registry.
    #[arg(long, env = "MUSTER_ALLOW_INSECURE")]
    pub allow_insecure: bool,

    /// The format of the log on standard error. Text by default.
    #[arg(long, env = "MUSTER_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t)]
    pub log_format: LogFormat,

    /// An additional address that serves only health checks and /metrics, without TLS or credentials. None by default.
    #[arg(long, env = "MUSTER_METRICS_HTTP", value_name = "ADDR")]
    pub metrics_http: Option<SocketAddr>,

    /// A TOML file with any of these flags.
    #[arg(long, value_name = "FILE", env = "MUSTER_CONFIG")]
    pub config: Option<PathBuf>,
}

impl muster_common::flags::Program for Flags {}

impl Flags {
    /// Whether a node needs credentials to register.
    pub fn is_secured(&self) -> bool {
        self.tls.secret.is_some() || self.tls.tls_client_ca.is_some()
    }
}

/// Parses `--lease`, which must be between 300 ms and 24 h. A shorter lease would expire during ordinary scheduling
/// delays, and a longer one would keep dead nodes registered for days.
fn parse_lease(text: &str) -> Result<Duration, String> {
    let Span(lease) = text.parse::<Span>().map_err(|error| error.to_string())?;
    if (Duration::from_millis(300)..=Duration::from_secs(24 * 3600)).contains(&lease) {
        Ok(lease)
    } else {
        Err("the lease must be between 300ms and 24h".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn parse(args: &[&str]) -> Result<Flags, clap::Error> {
        muster_common::flags::try_parse(std::iter::once("muster-registry").chain(args.iter().copied()).map(Into::into))
    }

    #[test]
    fn the_defaults_are_the_documented_ones() {
        Flags::command().debug_assert();
        let flags = parse(&[]).unwrap();
        assert_eq!(flags.http, "0.0.0.0:8080".parse().unwrap());
        assert_eq!(flags.data_dir, PathBuf::from("./muster-registry"));
        assert_eq!(flags.lease, Duration::from_secs(5));
    }

    #[test]
    fn malformed_values_are_refused() {
        for args in [["--lease", "299ms"], ["--lease", "25h"], ["--lease", "5"], ["--http", "8080"], ["--http", "h:1"]]
        {
            assert_eq!(parse(&args).unwrap_err().exit_code(), 2, "{args:?}");
        }
    }

    #[test]
    fn the_reference_names_every_flag_and_no_other() {
        let text = include_str!("../../docs/reference/registry.md");
        let rows = text.lines().filter_map(|line| line.strip_prefix("| `--")?.split(['`', ' ']).next());
        let named: Vec<&str> = rows.collect();
        let command = Flags::command();
        let known: Vec<&str> = command.get_arguments().filter_map(|arg| arg.get_long()).collect();
        assert_eq!(named, known);
    }

    #[test]
    fn settings_follow_the_shared_table() {
        muster_test_support::settings::check_program(
            "switch=allow-insecure duration=lease path=data-dir",
            |kind, args| {
                let args = Vec::from_iter(args.iter().filter_map(|arg| arg.to_str()));
                let flags = parse(&args).map_err(|error| error.to_string())?;
                Ok(match kind {
                    "switch" => flags.allow_insecure.to_string(),
                    "duration" => flags.lease.as_millis().to_string(),
                    _ => flags.data_dir.display().to_string(),
                })
            },
        );
    }
}
