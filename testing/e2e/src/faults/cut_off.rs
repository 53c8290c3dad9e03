//! A machine is disconnected. Neither peers nor clients reach it, and its packets are dropped silently. Evidence: a
//! request to the node gets no response.

use std::time::Duration;

use super::{Injected, Injecting, hold_without};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        world.net.cut(victim);
        let without = hold_without(world, victim, hold).await;
        let url = world.cluster.nodes[victim].url("/livez");
        let response = world.http.get(url).within(Duration::from_millis(300)).send().await;
        world.net.heal(victim);
        let on = world.names(&[victim]);
        let evidence = format!("no answer{}", without?);
        response
            .is_err()
            .then_some(Injected { on, evidence })
            .ok_or_else(|| "the node answers although it is disconnected".to_owned())
    })
}
