//! `muster doctor`: asks every node and registry, reports what is wrong, and says what to do.
//!
//! This file collects the responses; [`muster_doctor`] checks them without a network.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use muster_client::api::FailureKind;
use muster_client::api::health::{Code, Condition, Level};
use muster_client::{Client, Credentials, Registry};
use muster_doctor::views::RegistryView;
use muster_doctor::{Evidence, diagnose};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::commands::monitoring::registry;
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status as Exit};
use crate::output::{self, Format, TextStyle};
use crate::survey::{self, NODE_TIMEOUT, TimeLimit, query_cluster, within};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// With their pauses, these retries outlast the five seconds after which a missing leader counts as an outage.
const MAX_RETRIES: usize = 6;
/// A longer `--timeout` could overflow the deadline.
const MAX_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Diagnose problems in the cluster and suggest fixes
///
/// Asks every node and registry that it can find. It reports a missing leader, nodes that cannot reach each other, slow
/// or full disks, different versions, different clusters under one name, gaps in security, certificates that expire,
/// and how many failures the cluster tolerates.
///
/// It asks slow nodes again within --timeout. Exits with 0 if all is well, with 1 if something needs attention or could
/// not be checked, and with 5 if no node responds.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster doctor
  muster doctor --registry-address http://10.0.0.1:8080
  muster doctor -o json | jq -r '.findings[] | select(.code == \"node_down\") | .subject'

It changes nothing. The most important finding comes first. docs/reference/conditions.md lists the codes.")]
pub(crate) struct Doctor {}

impl Doctor {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let timeout = connect.timeout().min(MAX_TIMEOUT);
        let client = &connect.client_builder(timeout)?.attempt_timeout(timeout).build()?;
        let deadline = Instant::now() + timeout;
        // The first survey is quick, so that a dead machine does not cost the whole timeout.
        let mut best = Survey::take(connect, client, deadline, NODE_TIMEOUT).await?;
        for retry in 0..MAX_RETRIES {
            let is_in_doubt = best.is_incomplete() || (retry == 0 && best.needs_confirmation());
            if !is_in_doubt || Instant::now() + 2 * RETRY_PAUSE > deadline {
                break;
            }
            sleep(RETRY_PAUSE).await;
            let next = Survey::take(connect, client, deadline, timeout).await?;
            // Close to the deadline, a survey may learn less than the one before.
            if next.count_responses() >= best.count_responses() {
                best = next;
            }
        }
        let Survey { evidence, findings, .. } = best;
        print_findings(&evidence, &findings, format)?;
        if findings.iter().all(|finding| finding.level == Level::Note) {
            return Ok(());
        }
        // The findings are on standard output already, so the failure has no message.
        let exit = if evidence.nodes.iter().any(|node| node.status.is_ok()) { Exit::Failed } else { Exit::Unavailable };
        Err(Failure::new(exit, ""))
    }
}

/// One round of queries to all registries and nodes.
struct Survey {
    evidence: Evidence,
    findings: Vec<Condition>,
    has_slow_registry: bool,
}

impl Survey {
    async fn take(
        connect: &ConnectOptions,
        client: &Client,
        deadline: Instant,
        per_step: Duration,
    ) -> Result<Self, Failure> {
        let limit = TimeLimit { deadline: Some(deadline), per_step };
        let cluster = connect.cluster();
        let mut anonymous = Credentials::default();
        anonymous.ca = connect.credentials_without_login()?.ca;
        let registries = connect.configured_registries()?;
        let queries = registries.iter().map(|registry| query_registry(registry, cluster, &anonymous, limit));
        let (registries, timed_out): (Vec<RegistryView>, Vec<bool>) = join_all(queries).await.into_iter().unzip();
        let mut registered = Vec::new();
        if client.discovers() {
            for listing in registries.iter().filter_map(|view| view.response.as_ref().ok()) {
                registered.extend(listing.nodes.iter().map(|node| node.http.clone()));
            }
        }
        if !registered.is_empty() {
            // The client's own discovery can find a node whose port Docker has published on localhost.
            let _: Result<_, _> = client.resolve(Some(limit.for_next_step().min(NODE_TIMEOUT))).await;
        }
        let nodes = query_cluster(client, registries.iter().find_map(recorded_cluster), registered, limit).await;
        let mut evidence = Evidence { cluster: cluster.to_owned(), nodes, registries, ..Evidence::default() };
        survey::query_through_peer(client, &mut evidence, deadline).await;
        Ok(Self { findings: diagnose(&evidence), evidence, has_slow_registry: timed_out.contains(&true) })
    }

    fn count_responses(&self) -> usize {
        self.evidence.nodes.iter().filter(|node| node.status.is_ok()).count()
    }

    /// Whether something could not be checked, and more time may help.
    fn is_incomplete(&self) -> bool {
        self.findings.iter().any(|finding| finding.code == Code::UNCHECKED)
            && self.evidence.nodes.iter().any(|node| node.status.is_ok() || node.is_partial)
    }

    /// Whether a pause of a busy machine could explain a finding.
    fn needs_confirmation(&self) -> bool {
        let is_critical = self.findings.iter().any(|finding| finding.level == Level::Critical);
        let nodes = &self.evidence.nodes;
        let has_slow_node = nodes.iter().any(|node| node.status.is_err() && node.failure == FailureKind::Timeout);
        self.has_slow_registry || (is_critical && (has_slow_node || nodes.iter().all(|node| node.members.is_ok())))
    }
}

/// Returns the cluster in a registry's record, unless the registered nodes cast doubt on that record.
fn recorded_cluster(view: &RegistryView) -> Option<Uuid> {
    let cluster = view.response.as_ref().ok()?.cluster.as_ref()?;
    let id = cluster.record.as_ref()?.cluster_id;
    (!cluster.disputed && (cluster.seen.is_empty() || cluster.seen.contains(&id))).then_some(id)
}

/// Returns the response of a registry, and whether the query has timed out.
async fn query_registry(
    registry: &Registry,
    cluster: &str,
    anonymous: &Credentials,
    limit: TimeLimit,
) -> (RegistryView, bool) {
    let answer = within(limit.for_next_step(), registry::fetch_registry_view(registry, cluster)).await;
    let has_timed_out = matches!(answer, Err((FailureKind::Timeout, _)));
    // Check whether the registry serves anonymous clients. If no CA is configured, connect without TLS.
    let url = if anonymous.ca.is_some() { registry.endpoint() } else { survey::strip_scheme(registry.endpoint()) };
    let is_open = match Registry::with_credentials(url, anonymous) {
        Ok(unnamed) => answer.is_ok() && unnamed.with_timeout(limit.for_next_step()).clusters().await.is_ok(),
        Err(_) => false,
    };
    let response = answer.map_err(|(_, why)| why);
    (RegistryView { address: registry.endpoint().to_owned(), response, is_open }, has_timed_out)
}

fn print_findings(evidence: &Evidence, findings: &[Condition], format: Format) -> Result<(), Failure> {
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
                    finding.code.to_string(),
                    finding.subject.clone(),
                    finding.what.clone(),
                    finding.advice.clone(),
                ])?;
            }
        }
        Format::Table => {
            for finding in findings {
                let tone = match finding.level {
                    Level::Critical => TextStyle::Bad,
                    Level::Warning => TextStyle::Warning,
                    Level::Note => TextStyle::Strong,
                };
                let label = if finding.code == Code::UNCHECKED { "unknown" } else { finding.level.name() };
                let line = output::escape_control_chars(&format!("  {} [{}]", finding.what, finding.code));
                output::print_styled(&[(&format!("{label:<8}"), tone), (&line, TextStyle::Plain)])?;
                if !finding.advice.is_empty() {
                    output::print_line(&format!("          {}", finding.advice))?;
                }
            }
            if healthy {
                output::print_styled(&[("All is well.", TextStyle::Good)])?;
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
        0 => format!("{nodes}."),
        named => format!("{nodes}; {answered} of {} responded.", output::format_count(named, "registry", "registries")),
    }
}
