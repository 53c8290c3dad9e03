//! Thousands of keys are written, read, and deleted with one request. In half of the cases, a node is killed meanwhile.
//! Evidence: the number of deleted keys equals the number of written keys, and a killed node has a new process.

use std::cell::Cell;
use std::time::Duration;

use muster_test_support::history::operation::Freshness;
use rand::RngExt;

use super::{Injected, Injecting};
use crate::torture::World;
use crate::torture::filler::Flood;

/// 6,000: more than a node deletes in one batch.
const KEYS: usize = 6_000;
/// 200 ms: the approximate duration of the deletion.
const DELETE_DURATION: Duration = Duration::from_millis(200);

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let others = world.others(&[victim]);
        let through = world.one_of(&others);
        let at = world.one_of(&others);
        let flood = Flood::write(world, through, KEYS).await?;
        let remover = world.prober(through);
        let reader = world.prober(at);
        flood.read(&reader, Freshness::Linearizable).await;
        let dies = world.rng.random_bool(0.5).then(|| DELETE_DURATION.mul_f64(world.rng.random_range(0.0..1.0)));
        let done = Cell::new(false);
        let removal = async {
            let removed = flood.remove(&remover).await;
            done.set(true);
            removed
        };
        let death = async {
            if let Some(after) = dies {
                tokio::time::sleep(after).await;
                world.cluster.nodes[victim].kill();
            }
        };
        // A concurrent read must see all keys or none.
        let reading = async {
            while !done.get() {
                flood.read(&reader, Freshness::Local).await;
            }
        };
        let (removed, (), ()) = tokio::join!(removal, death, reading);
        let mut evidence = format!("{KEYS} keys written and deleted");
        if dies.is_some() {
            tokio::time::sleep(hold / 4).await;
            world.start(victim).await;
            evidence.push_str(&format!(", {} killed meanwhile", world.names(&[victim])));
        }
        removed.map(|()| Injected { on: world.names(&[through]), evidence })
    })
}
