//! `muster status registry` and `muster cluster release-name`

use std::time::Duration;

use clap::Args;
use muster_client::Error;
use muster_client::Registry as RegistryClient;
use muster_client::api::registry::{Cluster, Node};
use muster_doctor::views::Registered;
use uuid::Uuid;

use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::node;
use crate::output::{self, Cell, Format, TextStyle};

/// Show the nodes and the cluster that the registry knows
///
/// The registry only helps nodes to find each other. A running cluster does not need it.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster status registry
  muster status registry --registry-address http://10.0.0.1:8080 --cluster prod

Without --registry-address, it asks http://127.0.0.1:8080.")]
pub(crate) struct Registry {}

/// Delete the registry's record of a cluster that no longer exists
///
/// New nodes can then bootstrap an empty cluster with the same name. Do not use this while the old nodes may return.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  muster cluster release-name --registry-address http://10.0.0.1:8080 --cluster prod")]
pub(crate) struct ReleaseName {
    /// Delete the record only if it belongs to this cluster
    cluster_id: Option<Uuid>,
}

impl Registry {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let cluster = connect.cluster();
        let fetch = async |registry: &RegistryClient| fetch_registry_view(registry, cluster).await;
        call_each_registry(connect, fetch, |_, view| print_registry_view(&view, cluster, format)).await
    }
}

impl ReleaseName {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let delete = async |registry: &RegistryClient| match self.cluster_id {
            Some(id) => registry.release(connect.cluster(), id).await,
            None => registry.forget_cluster(connect.cluster()).await,
        };
        call_each_registry(connect, delete, |registry, existed| print_deletion_result(registry, existed, format)).await
    }
}

/// Calls every registry and prints its response. Reports the registries that failed at the end.
async fn call_each_registry<T>(
    connect: &ConnectOptions,
    call: impl AsyncFn(&RegistryClient) -> Result<T, Error>,
    print: impl Fn(&RegistryClient, T) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut failed = Vec::new();
    for registry in &connect.registries_or_default()? {
        match call(registry).await {
            Ok(response) => print(registry, response)?,
            Err(Error::NoResponse { tried, .. }) => {
                failed.extend(tried.iter().map(|tried| format!("failed to reach the registry at {tried}")));
            }
            Err(error) => failed.push(error.to_string()),
        }
    }
    match failed.is_empty() {
        true => Ok(()),
        false => {
            let hint = "Check that the registry is running, or specify another with --registry-address.";
            Err(Failure::new(Status::Unavailable, format!("{}\n{hint}", failed.join("\n"))))
        }
    }
}

fn print_deletion_result(registry: &RegistryClient, existed: bool, format: Format) -> Result<(), Failure> {
    let url = registry.endpoint();
    match format {
        Format::Json => output::print_json(&serde_json::json!({ "registry": url, "existed": existed }))?,
        _ if existed => output::print_line(&format!("{url} has deleted the record"))?,
        _ => output::print_line(&format!("{url} has no such record"))?,
    }
    Ok(())
}

pub(crate) async fn fetch_registry_view(registry: &RegistryClient, name: &str) -> Result<Registered, Error> {
    let nodes = registry.nodes(name).await?;
    let cluster = registry.clusters().await?.clusters.into_iter().find(|cluster| cluster.name == name);
    Ok(Registered { registry: registry.endpoint().to_owned(), nodes, cluster })
}

fn print_registry_view(view: &Registered, name: &str, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => output::print_json(view)?,
        Format::Plain => {
            for node in &view.nodes {
                let cluster = node.cluster_id.map(|id| id.to_string()).unwrap_or_default();
                let name = node.name.clone();
                let id = node.id.to_string();
                output::print_tab_separated([
                    name,
                    id,
                    node.http.clone(),
                    node.peer.clone(),
                    cluster,
                    node.age_ms.to_string(),
                ])?;
            }
        }
        Format::Table => {
            output::print_line(&format!("{}: {}", view.registry, describe_cluster(view, name)))?;
            let row = |seen: &Node| {
                let cluster = match seen.cluster_id {
                    Some(id) => Cell::from(node::format_short_id(id)),
                    None => Cell::new("none yet", TextStyle::Warning),
                };
                let age = format!("{} ago", output::format_age(Duration::from_millis(seen.age_ms)));
                let name = output::escape_bytes(seen.name.as_bytes());
                [
                    name.into(),
                    node::format_short_id(seen.id).into(),
                    seen.http.as_str().into(),
                    seen.peer.as_str().into(),
                    cluster,
                    age.into(),
                ]
            };
            let rows: Vec<_> = view.nodes.iter().map(row).collect();
            if !rows.is_empty() {
                output::print_table(["NAME", "ID", "CLIENT PORT", "PEER PORT", "CLUSTER", "RENEWED"], &rows, true)?;
            }
        }
    }
    Ok(())
}

fn describe_cluster(view: &Registered, name: &str) -> String {
    let nodes = match view.nodes.len() {
        0 => "no node is registered".to_owned(),
        some => output::format_count(some, "node is registered", "nodes are registered"),
    };
    match view.cluster.as_ref() {
        Some(Cluster { record: Some(record), disputed: false, .. }) => {
            let id = record.cluster_id;
            let bootstrap_node = node::format_short_id(record.bootstrap_node);
            format!("cluster `{name}` has the id {id} and was bootstrapped by {bootstrap_node}; {nodes}")
        }
        Some(Cluster { seen, .. }) if seen.len() > 1 => {
            let ids = seen.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            format!("several clusters are called `{name}` ({ids}), see `muster doctor`; {nodes}")
        }
        Some(Cluster { seen, .. }) if seen.len() == 1 => format!("cluster `{name}` has the id {}; {nodes}", seen[0]),
        _ => format!("cluster `{name}` has not been bootstrapped yet; {nodes}"),
    }
}
