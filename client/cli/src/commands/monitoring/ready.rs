//! `muster status ready` and `muster status live`

use clap::Args;
use muster_client::Client;
use muster_client::api::health::Health;

use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// Check whether one node or one registry is ready
///
/// Meant for health checks: it queries only the given server. Exits with 0 if that server is ready. Otherwise it prints
/// the failed checks and exits with 5. To wait for the cluster, use `muster wait`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster status ready
  muster status ready http://127.0.0.1:8080        a registry")]
pub(crate) struct Ready {
    /// The address of the node or registry [default: the value of --endpoint]
    #[arg(value_name = "URL")]
    at: Option<String>,
}

/// Check whether the process of one node or one registry responds
///
/// Meant for health checks that restart a container. Exits with 0 if the server responds, even while it is starting or
/// has no quorum, and otherwise with 5.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster status live
  muster status live http://127.0.0.1:8080        a registry")]
pub(crate) struct Live {
    /// The address of the node or registry [default: the value of --endpoint]
    #[arg(value_name = "URL")]
    at: Option<String>,
}

impl Ready {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let at = self.at.as_deref().map_or_else(|| connect.endpoint(), Ok)?;
        print_verdict(at, "ready", &build_client(connect, at)?.admin().readiness().await?, format)
    }
}

impl Live {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let at = self.at.as_deref().map_or_else(|| connect.endpoint(), Ok)?;
        print_verdict(at, "live", &build_client(connect, at)?.admin().liveness().await?, format)
    }
}

fn build_client(connect: &ConnectOptions, at: &str) -> Result<Client, Failure> {
    let mut credentials = connect.credentials_without_login()?;
    // Ignore the cluster secret for an `http://` address, since it would force TLS. A health check needs no TLS, and
    // the server's certificate may come from another CA.
    if at.starts_with("http://") {
        credentials.issuer = None;
    }
    Ok(Client::builder().endpoint(at).credentials(credentials).attempt_timeout(connect.timeout()).build()?)
}

fn print_verdict(at: &str, state: &str, health: &Health, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        output::print_json(health)?;
    }
    if health.ok {
        return if format == Format::Json { Ok(()) } else { Ok(output::print_line(state)?) };
    }
    let failed = health.checks.iter().filter(|(_, check)| !check.ok);
    let failed: Vec<String> = failed.map(|(name, check)| format!("{name}: {}", check.message)).collect();
    Err(Failure::new(Status::Unavailable, format!("{at} is not {state}: {}", failed.join("; "))))
}
