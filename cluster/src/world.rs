//! The sources of nondeterminism: sockets, the wall clock, random numbers, hash keys and blocking threads.
//!
//! The driver and the node get all of these from this module, so that a whole node can run in a deterministic
//! simulation (`--cfg simulated`, see `docs/internals/testing.md`). In a normal build, this module re-exports std and
//! tokio. Monotonic time always comes from tokio.

#[cfg(simulated)]
pub use simulated::*;
#[cfg(not(simulated))]
pub use system::*;

#[cfg(not(simulated))]
mod system {
    use std::any::Any;
    pub use std::hash::RandomState;
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use tokio::task::JoinError;
    use uuid::Uuid;

    /// Sockets.
    pub mod net {
        pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
        pub use tokio::net::{TcpListener, TcpStream, UdpSocket};
    }

    /// Returns the wall-clock time since the Unix epoch, or zero if the clock is set before 1970.
    pub fn wall_clock() -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    /// A random number.
    pub fn random() -> u64 {
        rand::random()
    }

    /// A random UUID (version 4).
    pub fn uuid() -> Uuid {
        Uuid::new_v4()
    }

    /// Like [`tokio::task::spawn_blocking`]. It erases the types, so that tokio's task is not compiled for each caller.
    pub fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        run: F,
    ) -> impl Future<Output = Result<T, JoinError>> + use<T, F> {
        let run: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(run()));
        let task = tokio::task::spawn_blocking(run);
        async { task.await.map(|output| *output.downcast().unwrap_or_else(|_| unreachable!("`run` returns a T"))) }
    }

    /// Runs a function on its own thread, without waiting for it.
    pub fn detach(run: impl FnOnce() + Send + 'static) {
        std::thread::spawn(run);
    }
}

#[cfg(simulated)]
mod simulated {
    use std::pin::Pin;

    pub use muster_sim_runtime::{disk, net, now, runs_next_release, uuid, wall_clock};
    use tokio::task::JoinHandle;

    /// A hasher with a fixed key, so that runs are reproducible.
    pub type RandomState = std::hash::BuildHasherDefault<std::hash::DefaultHasher>;

    /// Returns a random number from the current simulated machine's generator.
    pub fn random() -> u64 {
        muster_sim_runtime::random()
    }

    /// Runs a function as a task. A real thread would make runs nondeterministic.
    pub fn spawn_blocking<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(async move { run() });
        tokio::spawn(task)
    }

    /// Runs a function on the calling thread, because a real thread would make runs nondeterministic.
    pub fn detach(run: impl FnOnce() + Send + 'static) {
        run();
    }
}
