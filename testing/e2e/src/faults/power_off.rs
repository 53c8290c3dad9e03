//! A machine loses power. Its network goes first, so that its peers are not notified, and then its process. Its disk
//! keeps all data; other faults cover lost data. Evidence: the node does not answer while its process still runs, and a
//! new process answers afterwards.

use std::time::Duration;

use super::{Injected, Injecting, hold_without};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        world.net.power_off(victim);
        let url = world.cluster.nodes[victim].url("/livez");
        let response = world.http.get(url).within(Duration::from_millis(300)).send().await;
        let before = world.cluster.nodes[victim].process.pid();
        let ran = world.cluster.nodes[victim].is_running();
        world.cluster.nodes[victim].kill();
        let without = hold_without(world, victim, hold).await;
        world.net.power_on(victim);
        world.start(victim).await;
        let id = world.cluster.nodes[victim].id(&world.http).await;
        let after = world.cluster.nodes[victim].process.pid();
        let evidence =
            format!("process {before} ran without answering, and {id} answers from process {after}{}", without?);
        match response {
            Ok(_) => Err("the node answered without power".to_owned()),
            Err(_) if !ran => Err("the process had already ended".to_owned()),
            Err(_) if before == after => Err("the same process".to_owned()),
            Err(_) => Ok(Injected { on: world.names(&[victim]), evidence }),
        }
    })
}
