//! A disk stalls for a while and then continues as if nothing had happened. Meanwhile, its node can neither vote nor
//! acknowledge writes. If it leads, another node must take over. Evidence: calls waited for the disk. During the stall,
//! another node led and writes succeeded through the others.

use std::time::{Duration, Instant};

use muster_test_support::checkers::live::RESUMES_WITHIN;

use super::{Injected, Injecting};
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let before = world.disk(victim)?.fault_counts().stalled;
        world.disk(victim)?.faults(|faults| faults.stalled = true);
        let since = Instant::now();
        let others = world.others(&[victim]);
        let led = until(RESUMES_WITHIN, async || led_by_one_of(world, &others).await.then(|| since.elapsed())).await;
        tokio::time::sleep(hold.saturating_sub(since.elapsed())).await;
        let went_on = world.writes_through(&others, RESUMES_WITHIN).await;
        let waited = world.disk(victim)?.fault_counts().stalled - before;
        world.disk(victim)?.faults(|faults| faults.stalled = false);
        let Some(led) = led else { return Err(format!("no other node led within {RESUMES_WITHIN:?}")) };
        let evidence = format!("{waited} calls waited, another node led after {} ms", led.as_millis());
        match (waited, went_on) {
            (0, _) => Err("no call waited for the disk".to_owned()),
            (_, false) => Err(format!("no writes through the others for {RESUMES_WITHIN:?} while one disk stalls")),
            (_, true) => Ok(Injected { on: world.names(&[victim]), evidence }),
        }
    })
}

/// Whether one of these nodes claims to lead, and all of them agree.
pub(super) async fn led_by_one_of(world: &World, nodes: &[usize]) -> bool {
    let mut leaders = Vec::new();
    for &node in nodes {
        let Some(status) = world.cluster.nodes[node].status(&world.http).await else { return false };
        leaders.push((status.id, status.leader));
    }
    leaders.iter().any(|(id, _)| leaders.iter().all(|(_, leader)| *leader == Some(*id)))
}
