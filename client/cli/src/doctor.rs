//! `muster doctor`: asks every node and registry, reports what is wrong, and says what to do.
//!
//! This file collects the answers; [`muster_doctor`] checks them without a network.

use clap::Args;
use futures_util::future::join_all;
use muster_client::api::health::{Finding, Level};
use muster_client::http::{Credentials, Registry};
use muster_doctor::views::RegistryView;
use muster_doctor::{Evidence, diagnose};

use crate::connect::Connect;
use crate::failure::{Failure, Status as Exit};
use crate::output::{self, Format, Tone};
use crate::registry;
use crate::survey::{self, survey};

/// Find out what is wrong with the cluster and what to do about it
///
/// Asks every node and registry that it can find. It reports a missing leader, nodes that cannot reach each other, slow
/// or full disks, different versions, different clusters under one name, gaps in security, certificates that expire,
/// and how many failures the cluster tolerates.
///
/// Exits with 0 if all is well, with 1 if something needs attention, and with 5 if no node answers.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster doctor
  muster doctor --registry-address http://10.0.0.1:8080
  muster doctor -o json | jq -r '.findings[] | select(.level == \"critical\") | .what'

It changes nothing. The most important finding comes first.")]
pub(crate) struct Doctor {}

impl Doctor {
    pub(crate) async fn run(self, connect: &Connect, format: Format) -> Result<(), Failure> {
        let client = &connect.client()?;
        let cluster = connect.cluster();
        let registries = connect.given_registries()?;
        let anonymous = Credentials { ca: connect.certificates()?.ca, ..Credentials::default() };
        let registries = join_all(registries.iter().map(|registry| ask_registry(registry, cluster, &anonymous))).await;
        let registered = registries.iter().filter_map(|view| view.answer.as_ref().ok()).flat_map(|view| &view.nodes);
        let registered: Vec<String> = registered.filter(|_| client.discovers()).map(|node| node.http.clone()).collect();
        if !registered.is_empty() {
            // This call makes the client look for a published port.
            let _: Result<_, _> = tokio::time::timeout(survey::NODE_TIMEOUT, client.members()).await;
        }
        let nodes = survey(client, registered).await;
        let silent_peers = survey::silent_peers(client, &nodes).await.unwrap_or_default();
        let evidence = Evidence { cluster: cluster.to_owned(), nodes, registries, silent_peers };
        let findings = diagnose(&evidence);
        show(&evidence, &findings, format)?;
        // The findings are on standard output already, so the failure has no message.
        let exit = match evidence.nodes.iter().any(|node| node.status.is_ok()) {
            _ if findings.iter().all(|finding| finding.level == Level::Note) => return Ok(()),
            true => Exit::Failed,
            false => Exit::NoNode,
        };
        Err(Failure::new(exit, ""))
    }
}

async fn ask_registry(registry: &Registry, cluster: &str, anonymous: &Credentials) -> RegistryView {
    let answer = registry::ask(registry, cluster).await.map_err(|error| survey::reason(&error));
    // Without an authority to trust, only a registry without TLS is tried.
    let url = if anonymous.ca.is_some() { registry.endpoint() } else { survey::host_and_port(registry.endpoint()) };
    let is_open = match Registry::with_credentials(url, anonymous) {
        Ok(unnamed) => answer.is_ok() && unnamed.clusters().await.is_ok(),
        Err(_) => false,
    };
    RegistryView { address: registry.endpoint().to_owned(), answer, is_open }
}

fn show(evidence: &Evidence, findings: &[Finding], format: Format) -> Result<(), Failure> {
    let healthy = findings.iter().all(|finding| finding.level == Level::Note);
    match format {
        Format::Json => {
            let asked: Vec<_> = evidence.nodes.iter().map(|node| (&node.address, node.status.is_ok())).collect();
            output::json(&serde_json::json!({ "healthy": healthy, "findings": findings, "asked": asked }))?;
        }
        Format::Plain => {
            for finding in findings {
                output::plain([finding.level.name().to_owned(), finding.what.clone(), finding.advice.clone()])?;
            }
        }
        Format::Table => {
            let colour = output::coloured(&std::io::stdout());
            for finding in findings {
                let tone = match finding.level {
                    Level::Critical => Tone::Bad,
                    Level::Warning => Tone::Warning,
                    Level::Note => Tone::Strong,
                };
                let level = output::paint(&format!("{:<8}", finding.level.name()), tone, colour);
                output::line(&format!("{level}  {}", output::sanitized(&finding.what)))?;
                if !finding.advice.is_empty() {
                    output::line(&format!("          {}", finding.advice))?;
                }
            }
            if healthy {
                output::line(&output::paint("All is well.", Tone::Good, colour))?;
            }
            output::line(&sources(evidence))?;
        }
    }
    Ok(())
}

/// How much of the cluster the findings are based on.
fn sources(evidence: &Evidence) -> String {
    let answered = evidence.nodes.iter().filter(|node| node.status.is_ok()).count();
    let nodes = format!("{answered} of {} answered", output::count(evidence.nodes.len(), "node", "nodes"));
    let answered = evidence.registries.iter().filter(|view| view.answer.is_ok()).count();
    match evidence.registries.len() {
        0 => format!("{nodes}; no registry was asked (name one with --registry-address)."),
        named => format!("{nodes}; {answered} of {} answered.", output::count(named, "registry", "registries")),
    }
}
