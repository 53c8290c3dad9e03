//! The leadership is transferred repeatedly under load. Evidence: different nodes report that they lead.

use std::time::{Duration, Instant};

use super::{Injected, Injecting};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let since = Instant::now();
        let mut done = 0;
        let mut refused = String::new();
        while since.elapsed() < hold || done == 0 {
            let leader = world.leader().await?;
            let next = world.one_of(&world.others(&[leader]));
            let to = world.cluster.nodes[next].id(&world.http).await;
            let call = world
                .http
                .post(world.cluster.nodes[leader].url("/cluster/leader/transfer"), &serde_json::json!({"to": to}));
            match call.send().await {
                Ok(response) if response.is_ok() => done += 1,
                Ok(response) => refused = response.text(),
                Err(lost) => refused = lost.reason,
            }
            if since.elapsed() > Duration::from_secs(30) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let evidence = format!("{done} times");
        (done > 0).then_some(Injected { on: "the leadership".to_owned(), evidence }).ok_or(refused)
    })
}
