//! A node is paused (SIGSTOP) and resumed (SIGCONT) with its old view of the cluster. A former leader still believes
//! that it leads. Evidence: the kernel reports that the process is stopped.

use std::time::Duration;

use super::{Injected, Injecting, hold_without};
use crate::torture::World;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        world.cluster.nodes[victim].process.pause();
        let without = hold_without(world, victim, hold).await;
        let stopped = is_stopped(world, victim);
        world.cluster.nodes[victim].process.resume();
        let on = world.names(&[victim]);
        let evidence = format!("state T{}", without?);
        stopped.then_some(Injected { on, evidence }).ok_or_else(|| "the process was not paused".to_owned())
    })
}

/// Whether the kernel reports all threads of a node's process as stopped. A signal takes a moment to stop threads that
/// are writing.
pub(super) fn is_stopped(world: &World, node: usize) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", world.cluster.nodes[node].process.pid())) else {
        return false;
    };
    let stopped = |thread: std::io::Result<std::fs::DirEntry>| {
        let stat = thread.and_then(|thread| std::fs::read_to_string(thread.path().join("stat")));
        // The state follows the name, which is in parentheses.
        stat.is_ok_and(|stat| stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T')))
    };
    threads.into_iter().all(stopped)
}
