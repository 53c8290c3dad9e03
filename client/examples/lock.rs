//! Adds one to a counter, under a lock. Start several at once:
//!
//! ```sh
//! cargo run -p muster-client --example lock -- http://127.0.0.1:8050
//! ```
#![allow(clippy::print_stdout, reason = "an example")]

use muster_client::Client;
use muster_client::api::txn::Operation;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:8050".to_owned());
    let client = Client::builder().endpoint(endpoint).build()?;

    let lock = client.lock("counter").await?;
    let count: u64 = match client.get("counter").await? {
        Some(entry) => std::str::from_utf8(&entry.value)?.parse()?,
        None => 0,
    };
    // This process may have been paused since the read, and lost the lock. Then the condition refuses the write.
    let next = (count + 1).to_string();
    let written = client.txn().when(lock.fencing_condition()).then(Operation::put("counter", next.clone())).await?;
    // Another system gets the same protection from the token, if it refuses tokens below the highest that it has seen.
    match written.succeeded {
        true => println!("the counter is {next}, written with the token {}", lock.token()),
        false => println!("the lock was lost, and nothing was written"),
    }
    Ok(lock.release().await?)
}
