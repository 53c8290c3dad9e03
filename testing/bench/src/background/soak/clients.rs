//! The load of the soak test. Each client repeats one activity at a fixed rate, through the client library.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use muster_client::{Client, Credentials, Error};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

use crate::report::{Section, count};
use crate::requests::random_value;

const DOCUMENTS: u64 = 200;
const LEASE_TTL: Duration = Duration::from_secs(5);
const SESSION_TTL: Duration = Duration::from_secs(30);
const WATCH_LIFETIME: Duration = Duration::from_secs(10);

/// The activity of each client, and its period in milliseconds.
const CLIENTS: [(Activity, u64); 9] = [
    (Activity::Queue, 330),
    (Activity::Lock, 2_000),
    (Activity::Lock, 2_000),
    (Activity::Lease, 1_000),
    (Activity::Session, 500),
    (Activity::Overwrite, 1_000),
    (Activity::Watch("queue/"), 15_000),
    (Activity::Watch("lease/"), 15_000),
    (Activity::Watch("lock"), 15_000),
];

#[derive(Debug, Clone, Copy)]
enum Activity {
    Queue,
    Lock,
    Lease,
    Session,
    Overwrite,
    Watch(&'static str),
}

impl Activity {
    fn title(self) -> &'static str {
        match self {
            Self::Queue => "add a job to a queue, list the queue, and delete the job",
            Self::Lock => "take and release a contended lock, with a new lease",
            Self::Lease => "put a key with a new lease, which expires",
            Self::Session => "put and get a ring session with a TTL",
            Self::Overwrite => "overwrite a value of up to 64 KiB",
            Self::Watch(_) => "resume a watch on a new connection",
        }
    }
}

/// The running clients.
pub(super) struct Clients {
    counts: Arc<Mutex<BTreeMap<&'static str, Counts>>>,
    _tasks: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Counts {
    requests: u64,
    failures: u64,
}

impl Clients {
    pub(super) fn start(endpoints: &[String], credentials: &Credentials) -> Self {
        let counts = Arc::new(Mutex::new(BTreeMap::<_, Counts>::new()));
        let mut tasks = JoinSet::new();
        for (activity, period) in CLIENTS {
            let mut worker = Worker::new(endpoints, credentials);
            let counts = counts.clone();
            tasks.spawn(async move {
                let mut ticks = interval(Duration::from_millis(period));
                ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
                for number in 0..u64::MAX {
                    ticks.tick().await;
                    let result = worker.perform(activity, number).await;
                    let mut counts = counts.lock().unwrap();
                    let counts = counts.entry(activity.title()).or_default();
                    match result {
                        Ok(requests) => counts.requests += requests,
                        Err(error) => {
                            eprintln!("{activity:?} failed: {error}");
                            counts.failures += 1;
                        }
                    }
                }
            });
        }
        Self { counts, _tasks: tasks }
    }

    /// Returns the numbers of successful and of failed requests so far.
    pub(super) fn totals(&self) -> (u64, u64) {
        let counts = self.counts.lock().unwrap();
        (counts.values().map(|it| it.requests).sum(), counts.values().map(|it| it.failures).sum())
    }

    pub(super) fn stop_and_report(self, section: &mut Section) {
        let counts = self.counts.lock().unwrap();
        let rows = counts.iter().map(|(title, it)| vec![title.to_string(), count(it.requests), count(it.failures)]);
        section.table(&["activity", "requests", "failed"], &Vec::from_iter(rows));
    }
}

struct Worker {
    client: Client,
    endpoints: Vec<String>,
    credentials: Credentials,
    /// The revision up to which the last watch has received all events.
    watched: Option<u64>,
}

impl Worker {
    fn new(endpoints: &[String], credentials: &Credentials) -> Self {
        let client = Client::builder()
            .endpoints(endpoints)
            .credentials(credentials.clone())
            .consistency(muster_client::Consistency::Local)
            .build()
            .expect("a client");
        Self { client, endpoints: endpoints.to_vec(), credentials: credentials.clone(), watched: None }
    }

    /// Performs an activity once, and returns the number of its requests, not counting retries.
    async fn perform(&mut self, activity: Activity, number: u64) -> Result<u64, Error> {
        let client = &self.client;
        match activity {
            Activity::Queue => {
                client.put(format!("queue/{number:012}"), random_value(256)).await?;
                // Take several jobs, so that failed deletes don't make the queue grow.
                let jobs = client.list("queue/").page_size(4).await?.next_page().await?.unwrap_or_default();
                for job in &jobs {
                    client.delete(job.key.clone()).await?;
                }
                Ok(2 + jobs.len() as u64)
            }
            Activity::Lock => {
                client.lock("lock").ttl(LEASE_TTL).wait(2 * LEASE_TTL).await?.release().await?;
                Ok(3)
            }
            Activity::Lease => {
                let lease = client.grant_lease(LEASE_TTL).await?;
                client.put(format!("lease/{number}"), random_value(100)).lease(lease.id).await?;
                Ok(2)
            }
            Activity::Session => {
                let key = format!("session/{number}");
                // The ring's log has no flag for its size. With these values, it is purged every four minutes.
                let value = random_value(rand::random_range(1..128 << 10));
                client.ring().put(&key, value).ttl(SESSION_TTL).await?;
                client.ring().get(&key).await?;
                Ok(2)
            }
            Activity::Overwrite => {
                let key = format!("document/{}", rand::random_range(0..DOCUMENTS));
                let value = random_value(rand::random_range(1..64 << 10));
                client.put(key, value).await?;
                Ok(1)
            }
            Activity::Watch(prefix) => self.resume_watch(prefix).await.map(|()| 1),
        }
    }

    async fn resume_watch(&mut self, prefix: &str) -> Result<(), Error> {
        // After an error, the next watch starts at the current revision, in case this one has been compacted.
        let watched = self.watched;
        self.endpoints.rotate_left(1);
        *self = Self::new(&self.endpoints, &self.credentials);
        let mut watch = match watched {
            Some(revision) => self.client.watch_prefix(prefix).start_revision(revision + 1).await?,
            None => self.client.watch_prefix(prefix).await?,
        };
        let deadline = Instant::now() + WATCH_LIFETIME;
        while let Ok(Some(event)) = timeout_at(deadline, watch.next()).await {
            event?;
        }
        self.watched = watch.completed();
        Ok(())
    }
}
