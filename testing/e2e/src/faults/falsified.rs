//! A bad network card or switch: a bit flips in the payload of one of 5 to 100 packets between a machine and its peers,
//! with a valid checksum, so that no kernel detects it. Client connections are excluded. HTTP has no checksum, so even
//! a correct node could not protect clients from wrong data. Evidence: corrupted packets. The report also says how many
//! of them the nodes rejected.

use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting, hold_wire};
use crate::torture::World;
use crate::wire::{Faults, Flip, Flips};

/// Reasons for rejection: checksums, or authentication tags if the traffic is encrypted.
const REASONS: [&str; 3] = ["damaged", "bad_seal", "malformed_preface"];

/// Number of datagrams and connections that the nodes have rejected so far because of corrupted data.
async fn refused(world: &World) -> u64 {
    let mut sum = 0;
    for node in &world.cluster.nodes {
        for reason in REASONS {
            sum += node.dropped(&world.http, reason).await.unwrap_or(0);
        }
    }
    sum
}

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let one_in = world.rng.random_range(5..100);
        let on = format!("{}, one packet in {one_in}", world.names(&[victim]));
        let flips = Flips { one_in, kind: Flip::Unnoticed, spared: world.net.host() };
        let faults = Faults { flips: Some(flips), ..Faults::default() };
        let before = refused(world).await;
        let counts = hold_wire(world, victim, &faults, hold).await?.all();
        let refused = refused(world).await.saturating_sub(before);
        let evidence = format!("{} of {} packets corrupted, {refused} rejections", counts.flipped, counts.left);
        (counts.flipped > 0).then_some(Injected { on, evidence }).ok_or_else(|| "nothing was falsified".to_owned())
    })
}
