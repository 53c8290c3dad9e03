//! A machine loses power, and its disk loses all unsynced data. Evidence: the disk reports the lost writes, and a new
//! process becomes ready afterwards.

use std::time::Duration;

use super::{Injected, Injecting};
use crate::disk::Lost;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    lose(world, hold, false)
}

/// With `torn`, each unsynced write may survive in whole or in part.
pub(super) fn lose(world: &mut World, hold: Duration, torn: bool) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        world.net.power_off(victim);
        let lost = world.lose_power(victim, torn)?;
        tokio::time::sleep(hold).await;
        world.net.power_on(victim);
        world.start(victim).await;
        evidence(lost).map(|evidence| Injected { on: world.names(&[victim]), evidence })
    })
}

/// Requires some loss. A node always has unsynced data, such as log marks.
pub(super) fn evidence(lost: Lost) -> Result<String, String> {
    let some = lost.writes + lost.torn + lost.names > 0;
    some.then(|| describe_losses(lost)).ok_or_else(|| "everything was synced".to_owned())
}

/// Describes the losses.
pub(super) fn describe_losses(lost: Lost) -> String {
    let Lost { writes, torn, names } = lost;
    format!("{writes} writes and {names} names lost, {torn} writes torn")
}
