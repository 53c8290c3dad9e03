//! A machine's link is limited to 64 to 512 kbit/s. Packets beyond that are queued or dropped. Evidence: queued
//! packets.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let rate = world.rng.random_range(64..512);
        world.net.tc(victim, &format!("qdisc add dev eth0 root tbf rate {rate}kbit burst 4kb latency 200ms"))?;
        tokio::time::sleep(hold).await;
        let waited = until(SOON, async || {
            let shown = world.net.tc(victim, "-s qdisc show dev eth0");
            let waited = shown.map(|shown| count(&shown, "overlimits"));
            if waited != Ok(0) {
                return Some(waited);
            }
            // On a busy machine, the clients may stay below the limit. This response is longer than the allowed burst.
            let _ = world.http.get(world.cluster.nodes[victim].url("/metrics")).send().await;
            None
        });
        let waited = waited.await;
        world.net.tc(victim, "qdisc del dev eth0 root")?;
        let waited = waited.ok_or("no packet was queued")??;
        let on = format!("{}, {rate} kbit/s", world.names(&[victim]));
        let evidence = format!("the limit was exceeded {waited} times");
        Ok(Injected { on, evidence })
    })
}

fn count(shown: &str, name: &str) -> u64 {
    let mut words = shown.split_whitespace().skip_while(|word| *word != name).skip(1);
    words.next().and_then(|count| count.parse().ok()).unwrap_or(0)
}
