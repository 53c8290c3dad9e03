//! Elects one of several instances of a program. Start two with different names, and stop the leader:
//!
//! ```sh
//! cargo run -p muster-client --example election -- http://127.0.0.1:8050 alice
//! ```
#![allow(clippy::print_stdout, reason = "an example")]

use std::time::Duration;

use futures_util::TryStreamExt;
use muster_client::{Client, Error};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:8050".to_owned());
    let name = std::env::args().nth(2).unwrap_or_else(|| format!("process {}", std::process::id()));
    let election = Client::builder().endpoint(endpoint).build()?.election("scheduler");

    // Every instance knows the leader, and could send it requests.
    let observe = election.observe().try_for_each(async |leader| {
        match leader {
            Some(leader) => println!("the leader is {}", String::from_utf8_lossy(&leader.value.unwrap_or_default().0)),
            None => println!("there is no leader"),
        }
        Ok(())
    });
    let lead = async {
        loop {
            let leadership = election.campaign(name.clone()).ttl(Duration::from_secs(3)).await?;
            println!("{name} leads with the token {}", leadership.token());
            // A real program does the leader's work here, and stops when this returns.
            leadership.lost().await;
            println!("{name} no longer leads");
        }
    };
    tokio::select! {
        failed = observe => failed,
        failed = lead => failed,
    }
}
