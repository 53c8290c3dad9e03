//! A load generator. It sends HTTP requests or gRPC calls as fast as the servers answer, for a fixed time, and reports
//! the throughput.
//!
//! ```text
//! Job ── threads ── lanes ── connections ──> servers
//!               └── a Tally for each kind of request, merged into one Outcome, with the servers' usage from /proc
//! ```
//!
//! The load generator shares the processors with the servers, so it must use far less time than they do. Of a response,
//! it reads only the status and the length ([`answer`]). It reports its own processor time.
//!
//! This is a closed loop: while a server stalls, it receives fewer requests. The percentiles therefore describe a fixed
//! number of patient clients, not users who arrive at their own pace.

pub mod answer;
mod grpc;
mod lane;
pub mod requests;
mod tally;
pub mod usage;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, io, mem, thread};

use lane::{Draw, Lane};
use muster_api::session::Session;
pub use requests::{Operation, Requests};
pub use tally::{Latencies, Tally};
pub use usage::Usage;
use uuid::Uuid;

/// 10 s for the last responses. A server answers sooner even if it has no leader, so a lane that takes longer has found
/// a defect.
const LAST_ANSWERS: Duration = Duration::from_secs(10);

type Worker = thread::JoinHandle<io::Result<Vec<Tally>>>;

/// Describes a load.
#[derive(Debug, Clone)]
pub struct Job {
    /// The servers. Lanes are spread over them. If there are fewer lanes than servers, each lane uses all servers in
    /// turn.
    pub targets: Vec<SocketAddr>,
    /// Number of concurrent requests.
    pub lanes: usize,
    /// The kinds of requests. A lane selects one at random for each request.
    pub requests: Vec<Requests>,
    /// Time before the measurement, in which connections, caches and batch sizes settle.
    pub warm_up: Duration,
    /// Duration of the measurement.
    pub measured: Duration,
}

/// Result of a job.
#[derive(Debug)]
pub struct Outcome {
    /// Successes, failures and latencies during the measurement, for each kind of request.
    pub tallies: Vec<Tally>,
    /// Actual duration of the measurement.
    pub took: Duration,
    /// Resource usage of each watched process in that time.
    pub servers: Vec<Usage>,
    /// Resource usage of the load generator.
    pub own: Usage,
    /// Bytes that were written to the device with the servers' data, if they are known.
    pub written: Option<u64>,
}

impl Job {
    /// Runs the job and records the resource usage of these processes.
    ///
    /// # Errors
    /// When a server refuses all connections, or a watched process has ended.
    pub fn run(&self, watched: &[u32]) -> io::Result<Outcome> {
        let begin = Instant::now() + self.warm_up;
        let end = begin + self.measured;
        let workers = self.spawn(begin, end, &Draw::Any);
        thread::sleep(begin.saturating_duration_since(Instant::now()));
        let since = Instant::now();
        let before = usage::of(watched)?;
        let own_before = usage::own()?;
        let written_before = usage::written(&env::temp_dir());
        thread::sleep(end.saturating_duration_since(Instant::now()));
        let took = since.elapsed();
        let after = usage::of(watched)?;
        let own_after = usage::own()?;
        let written = usage::written(&env::temp_dir()).zip(written_before).map(|(after, before)| after - before);
        // The counter stands still if the device's statistics are turned off.
        let written = written.filter(|bytes| *bytes > 0);
        let tallies = joined(workers)?;
        let servers = before.iter().zip(&after).map(|(before, after)| after.since(before)).collect();
        Ok(Outcome { tallies, took, servers, own: own_after.since(&own_before), written })
    }

    /// Sends a request for every key once. Returns when all are answered or the configured time is over. The job must
    /// have only one kind of request.
    ///
    /// # Errors
    /// When a server refuses all connections.
    pub fn run_each_once(&self) -> io::Result<Tally> {
        let now = Instant::now();
        let mut tallies = joined(self.spawn(now, now + self.measured, &Draw::EachOnce(Arc::default())))?;
        Ok(tallies.remove(0))
    }

    /// Sends requests at a steady rate until `stop` is set or the configured time is over. Each lane pauses before each
    /// request, for `pause` on average. The result is that of all kinds of requests together.
    ///
    /// # Errors
    /// When a server refuses all connections.
    pub fn run_paced(&self, pause: Duration, stop: &Arc<AtomicBool>) -> io::Result<Tally> {
        let begin = Instant::now() + self.warm_up;
        let tallies = joined(self.spawn(begin, begin + self.measured, &Draw::Paced(pause, stop.clone())))?;
        let mut sum = Tally::default();
        tallies.into_iter().for_each(|tally| sum.add(tally));
        Ok(sum)
    }

    /// Starts one thread per processor. The servers compete with them as with any other load.
    fn spawn(&self, begin: Instant, end: Instant, draw: &Draw) -> Vec<Worker> {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads = cores.min(self.lanes).max(1);
        let session = Session::new(Uuid::new_v4().as_u128());
        let one = |thread| {
            let job = self.clone();
            let draw = draw.clone();
            let session = session.clone();
            thread::spawn(move || job.run_lanes((thread..job.lanes).step_by(threads), begin, end, &draw, &session))
        };
        (0..threads).map(one).collect()
    }

    fn run_lanes(
        &self,
        lanes: impl Iterator<Item = usize>,
        begin: Instant,
        end: Instant,
        draw: &Draw,
        session: &Arc<Session>,
    ) -> io::Result<Vec<Tally>> {
        // A single-threaded runtime: lanes never move between threads, which avoids locks and wake-ups across threads.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let mut running = tokio::task::JoinSet::new();
            let tallies = Arc::new(Mutex::new(vec![Tally::default(); self.requests.len()]));
            for number in lanes {
                let lane = Lane::connect(self, number, session.clone(), tallies.clone()).await?;
                running.spawn(lane.run(begin, end, draw.clone()));
            }
            let all = async {
                while let Some(ended) = running.join_next().await {
                    ended.map_err(io::Error::other)?;
                }
                Ok::<_, io::Error>(())
            };
            tokio::time::timeout_at((end + LAST_ANSWERS).into(), all)
                .await
                .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "a server did not answer a request"))??;
            Ok(mem::take(&mut *tallies.lock().expect("no lane panics")))
        })
    }
}

fn joined(workers: Vec<Worker>) -> io::Result<Vec<Tally>> {
    let mut sums = Vec::new();
    for worker in workers {
        let tallies = worker.join().map_err(|_| io::Error::other("a thread of the load generator panicked"))??;
        sums.resize(tallies.len(), Tally::default());
        sums.iter_mut().zip(tallies).for_each(|(sum, tally)| sum.add(tally));
    }
    Ok(sums)
}
