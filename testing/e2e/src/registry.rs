//! A `muster-registry`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::binaries;
use crate::process::Process;

/// A registry and its data directory.
#[derive(Debug)]
pub struct RegistryServer {
    /// The process, for signals and its log.
    pub process: Process,
    dir: PathBuf,
    at: Option<SocketAddr>,
}

impl RegistryServer {
    /// Creates a registry without starting it. `at` may have port 0. A new data directory gets a file that says that no
    /// cluster exists yet. Without it, the registry would listen for two seconds before it lets a cluster bootstrap;
    /// see [`Self::wipe`].
    ///
    /// # Panics
    /// When the data directory cannot be written.
    pub fn new(dir: &Path, at: SocketAddr, more: &[&str]) -> Self {
        let mut args = vec!["--http".to_owned(), at.to_string()];
        args.extend(["--data-dir".to_owned(), dir.display().to_string()]);
        args.extend(more.iter().map(ToString::to_string));
        let memory = dir.join("foundings");
        if !memory.exists() {
            std::fs::create_dir_all(dir).expect("make the registry's data directory");
            std::fs::write(memory, "muster-registry foundings 2\nf4dbdf21 0\n").expect("write the registry's file");
        }
        let process = Process::new("registry", binaries::program("muster-registry"), args);
        Self { process, dir: dir.to_owned(), at: (at.port() != 0).then_some(at) }
    }

    /// Starts the registry and waits until it is ready.
    pub async fn start(&mut self) {
        self.process.spawn();
        self.at = Some(self.process.ready().await.http);
    }

    /// Endpoint, `http://host:port`. Known before the start if the port was given.
    ///
    /// # Panics
    /// When the port is 0 and the registry was never started.
    pub fn url(&self) -> String {
        format!("http://{}", self.at.expect("the registry was started or has a port"))
    }

    /// Removes the data directory, so that the registry forgets all clusters.
    ///
    /// # Panics
    /// When the registry runs.
    pub fn wipe(&mut self) {
        assert!(!self.process.is_running(), "stop the registry first");
        std::fs::remove_dir_all(&self.dir).expect("remove the registry's data");
    }
}
