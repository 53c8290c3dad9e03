//! `muster doctor`: asks every node and registry, reports what is wrong, and says what to do.
//!
//! This file collects the responses; [`muster_doctor`] checks them without a network.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use muster_client::api::health::{Finding, Level};
use muster_client::http::{Credentials, Registry};
use muster_doctor::views::RegistryView;
use muster_doctor::{Evidence, diagnose};
use uuid::Uuid;

use crate::commands::monitoring::registry;
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status as Exit};
use crate::output::{self, Format, TextStyle};
use crate::survey::{self, query_cluster};

/// Diagnose problems in the cluster and suggest fixes
///
/// Asks every node and registry that it can find. It reports a missing leader, nodes that cannot reach each other, slow
/// or full disks, different versions, different clusters under one name, gaps in security, certificates that expire,
/// and how many failures the cluster tolerates.
///
/// Exits with 0 if all is well, with 1 if something needs attention, and with 5 if no node responds.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster doctor
  muster doctor --registry-address http://10.0.0.1:8080
  muster doctor -o json | jq -r '.findings[] | select(.level == \"critical\") | .what'

It changes nothing. The most important finding comes first.")]
pub(crate) struct Doctor {}

impl Doctor {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = &connect.build_client()?;
        let cluster = connect.cluster();
        let registries = connect.configured_registries()?;
        let mut anonymous = Credentials::default();
        anonymous.ca = connect.credentials_without_login()?.ca;
        let registries = join_all(
            registries.iter().map(|registry| query_registry(registry, cluster, &anonymous, connect.timeout())),
        )
        .await;
        let mut registered = Vec::new();
        if client.discovers() {
            for listing in registries.iter().filter_map(|view| view.response.as_ref().ok()) {
                registered.extend(listing.nodes.iter().map(|node| node.http.clone()));
            }
        }
        if !registered.is_empty() {
            // The result is not needed. This call only triggers the client's node discovery, which can find a node
            // whose port Docker has published on localhost.
            let _: Result<_, _> = tokio::time::timeout(survey::NODE_TIMEOUT, client.members()).await;
        }
        let nodes = query_cluster(client, registries.iter().find_map(recorded_cluster), registered).await;
        let silent_peers = survey::find_unresponsive_peers(client, &nodes).await.unwrap_or_default();
        let evidence = Evidence { cluster: cluster.to_owned(), nodes, registries, unresponsive_peers: silent_peers };
        let findings = diagnose(&evidence);
        print_findings(&evidence, &findings, format)?;
        if findings.iter().all(|finding| finding.level == Level::Note) {
            return Ok(());
        }
        // The findings are on standard output already, so the failure has no message.
        let exit = if evidence.nodes.iter().any(|node| node.status.is_ok()) { Exit::Failed } else { Exit::Unavailable };
        Err(Failure::new(exit, ""))
    }
}

/// Returns the cluster in a registry's record, unless the registered nodes cast doubt on that record.
fn recorded_cluster(view: &RegistryView) -> Option<Uuid> {
    let cluster = view.response.as_ref().ok()?.cluster.as_ref()?;
    let id = cluster.record.as_ref()?.cluster_id;
    (!cluster.disputed && (cluster.seen.is_empty() || cluster.seen.contains(&id))).then_some(id)
}

async fn query_registry(
    registry: &Registry,
    cluster: &str,
    anonymous: &Credentials,
    timeout: Duration,
) -> RegistryView {
    let answer = registry::fetch_registry_view(registry, cluster)
        .await
        .map_err(|error| survey::format_error_without_address(&error));
    // Check whether the registry serves anonymous clients. If no CA is configured, connect without TLS.
    let url = if anonymous.ca.is_some() { registry.endpoint() } else { survey::strip_scheme(registry.endpoint()) };
    let is_open = match Registry::with_credentials(url, anonymous) {
        Ok(unnamed) => answer.is_ok() && unnamed.with_timeout(timeout).clusters().await.is_ok(),
        Err(_) => false,
    };
    RegistryView { address: registry.endpoint().to_owned(), response: answer, is_open }
}

fn print_findings(evidence: &Evidence, findings: &[Finding], format: Format) -> Result<(), Failure> {
    let healthy = findings.iter().all(|finding| finding.level == Level::Note);
    match format {
        Format::Json => {
            let asked: Vec<_> = evidence.nodes.iter().map(|node| (&node.address, node.status.is_ok())).collect();
            output::print_json(&serde_json::json!({ "healthy": healthy, "findings": findings, "asked": asked }))?;
        }
        Format::Plain => {
            for finding in findings {
                output::print_tab_separated([
                    finding.level.name().to_owned(),
                    finding.what.clone(),
                    finding.advice.clone(),
                ])?;
            }
        }
        Format::Table => {
            let colour = output::supports_colour(&std::io::stdout());
            for finding in findings {
                let tone = match finding.level {
                    Level::Critical => TextStyle::Bad,
                    Level::Warning => TextStyle::Warning,
                    Level::Note => TextStyle::Strong,
                };
                let level = output::colourize(&format!("{:<8}", finding.level.name()), tone, colour);
                output::print_line(&format!("{level}  {}", output::escape_control_chars(&finding.what)))?;
                if !finding.advice.is_empty() {
                    output::print_line(&format!("          {}", finding.advice))?;
                }
            }
            if healthy {
                output::print_line(&output::colourize("All is well.", TextStyle::Good, colour))?;
            }
            output::print_line(&format_response_counts(evidence))?;
        }
    }
    Ok(())
}

/// Describes how many nodes and registries the findings are based on.
fn format_response_counts(evidence: &Evidence) -> String {
    let answered = evidence.nodes.iter().filter(|node| node.status.is_ok()).count();
    let nodes = format!("{answered} of {} responded", output::format_count(evidence.nodes.len(), "node", "nodes"));
    let answered = evidence.registries.iter().filter(|view| view.response.is_ok()).count();
    match evidence.registries.len() {
        0 => format!("{nodes}; no registry was queried (specify one with --registry-address)."),
        named => format!("{nodes}; {answered} of {} responded.", output::format_count(named, "registry", "registries")),
    }
}
