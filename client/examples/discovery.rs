//! Registers an address, and prints the addresses of all instances whenever they change. Start several:
//!
//! ```sh
//! cargo run -p muster-client --example discovery -- 10.0.0.7:80 http://127.0.0.1:8050
//! ```
#![allow(clippy::print_stdout, reason = "an example")]

use futures_util::StreamExt;
use muster_client::{Change, Client};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = std::env::args().nth(1).ok_or("usage: discovery ADDRESS [ENDPOINT]")?;
    let endpoint = std::env::args().nth(2).unwrap_or_else(|| "http://127.0.0.1:8050".to_owned());
    let client = Client::builder().endpoint(endpoint).build()?;

    let registration = client.register(format!("services/web/{address}"), address).await?;
    let mut changes = client.cache("services/web/").await.changes();
    let print_instances = async {
        while let Some(change) = changes.next().await {
            match change {
                Change::Keys { snapshot, .. } | Change::ClusterReplaced { snapshot, .. } => {
                    let addresses: Vec<_> = snapshot.iter().map(|entry| &entry.value).collect();
                    println!("revision {}: {addresses:?}", snapshot.revision());
                }
                Change::Failed(error) => println!("keeping the last known addresses: {error}"),
            }
        }
    };
    tokio::select! {
        () = print_instances => {}
        interrupted = tokio::signal::ctrl_c() => interrupted?,
    }
    Ok(registration.deregister().await?)
}
