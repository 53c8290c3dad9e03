//! A control that no cluster can survive. A follower is disconnected from its peers and recovered as if their disks
//! were lost. So it acknowledges writes alone while the majority does so too. Evidence: both sides acknowledged a
//! write.

use std::process::Command;
use std::time::Duration;

use muster_test_support::checkers::live::RESUMES_WITHIN;

use super::{Injected, Injecting, block_between};
use crate::binaries;
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let alone = world.follower().await?;
        let others = world.others(&[alone]);
        let status = world.cluster.nodes[alone].status(&world.http).await.ok_or("the follower does not answer")?;
        let cluster = status.cluster_id.ok_or("the follower is in no cluster")?.to_string();
        block_between(world, &[alone], &others, Kind::All)?;
        world.cluster.nodes[alone].kill();
        // Run the command on the disconnected machine. Where the other nodes answer, it refuses to work.
        let mut recover = Command::new("ip");
        recover.args(["netns", "exec", &world.net.namespace(alone)]).arg(binaries::program("muster-node"));
        recover
            .args(["recover", "--replace", "--confirm", &cluster, "--data-dir"])
            .arg(world.cluster.nodes[alone].dir());
        let told = recover.output().map_err(|error| format!("ip: {error}"))?;
        if !told.status.success() {
            return Err(format!("recover: {}", String::from_utf8_lossy(&told.stderr).trim()));
        }
        // Check the majority before it hears from the recovered node, whose cluster would replace it.
        let majority = world.writes_through(&others, RESUMES_WITHIN).await;
        world.start(alone).await;
        let minority = world.writes_through(&[alone], RESUMES_WITHIN).await;
        tokio::time::sleep(hold).await;
        match (majority, minority) {
            (true, true) => Ok(Injected { on: world.names(&[alone]), evidence: "both sides acknowledged".to_owned() }),
            (false, _) => Err("the majority acknowledges no writes".to_owned()),
            (true, false) => Err("the recovered node acknowledges no writes".to_owned()),
        }
    })
}
