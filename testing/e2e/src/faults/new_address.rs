//! A machine gets a new address: while its node is stopped, while it runs, or after it has started without a network.
//! Evidence: another node knows the new address.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let other = world.one_of(&world.others(&[victim]));
        let id = world.cluster.nodes[victim].id(&world.http).await;
        let ways = ["while it was down", "while it ran", "after it had started"];
        let way = ways[world.rng.random_range(0..ways.len())];
        if way != "while it ran" {
            world.cluster.nodes[victim].kill();
            tokio::time::sleep(hold / 4).await;
        }
        if way == "after it had started" {
            world.net.power_off(victim);
        }
        let address = world.net.readdress(victim)?;
        world.cluster.nodes[victim].moved(address.into());
        match way {
            "while it ran" => world.cluster.nodes[victim].ready().await,
            _ => world.cluster.nodes[victim].start().await,
        }
        if way == "after it had started" {
            tokio::time::sleep(hold / 4).await;
            world.net.power_on(victim);
        }
        world.found_at(victim);
        let known = until(SOON, async || {
            let members = world.cluster.nodes[other].members(&world.http).await?;
            let member = members.members.iter().find(|member| member.id == id)?;
            member.http.starts_with(&format!("{address}:")).then_some(())
        });
        let on = world.names(&[victim]);
        let evidence = format!("known at its new address {address}, assigned {way}");
        known
            .await
            .map(|()| Injected { on, evidence })
            .ok_or_else(|| format!("not known at its new address {address}, assigned {way}"))
    })
}
