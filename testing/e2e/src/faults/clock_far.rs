//! A node's clock jumps by more than five and up to a hundred years into the future, or back to 1970. The node is
//! killed and restarted with that clock. Its incarnation may follow the clock by five years at most. Evidence: that of
//! `clock-jump`, and an incarnation within this limit.

use std::time::{Duration, SystemTime};

use rand::RngExt;

use super::Injecting;
use super::clock_jump::jump;
use crate::clock::Shift;
use crate::torture::World;

const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// Five years: how far an incarnation may be ahead (`docs/operations/identity.md`).
const FOLLOWED: u32 = 5;
/// A hundred years: the kernel rejects clocks that are much further ahead.
const FARTHEST: u32 = 100;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let shift = if world.rng.random_bool(0.25) {
            // The first day of 1970, because a clock cannot show an earlier time.
            Shift::Behind(now - Duration::from_secs(world.rng.random_range(60..86_400)))
        } else {
            // Further ahead than an incarnation that an earlier jump by a year may have left on the disk.
            Shift::Ahead(YEAR * world.rng.random_range(FOLLOWED + 2..FARTHEST))
        };
        let mut injected = jump(world, hold, vec![(victim, shift)], Some(victim)).await?;
        let id = world.cluster.nodes[victim].id(&world.http).await;
        let other = world.others(&[victim]).first().copied().unwrap_or(victim);
        let members = world.cluster.nodes[other].members(&world.http).await.ok_or("no other node knows the node")?;
        let member = members.members.iter().find(|member| member.id == id).ok_or("no other node knows the node")?;
        // The lower 16 bits are a counter, the others are milliseconds.
        let stamp = Duration::from_millis(member.incarnation >> 16);
        if stamp > now + YEAR * FOLLOWED {
            return Err(format!("the incarnation followed the clock: {} days since 1970", stamp.as_secs() / 86_400));
        }
        injected.evidence.push_str("; the incarnation did not follow");
        Ok(injected)
    })
}
