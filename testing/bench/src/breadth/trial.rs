//! One store's part in the measurement of a case: its clients, its turns, and the CPU time that counts.

use std::cell::{Cell, RefCell};
use std::process;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use muster_client::Credentials;
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Message, Method};
use tokio::sync::{Barrier, Mutex};
use tokio::time::sleep;

use super::data::{Data, PREFIX};
use super::grpc::{allow, call};
use super::rows::{Interface, Row};
use super::servers::{Member, Servers, Store};
use crate::machine;

/// The user and the role of the clients of a secured cluster.
pub(super) const USER: &str = "app";
/// etcd commits its database every 100 ms, so a shorter window could miss that work.
const IDLE_WINDOW: Duration = Duration::from_millis(110);
const MAX_IDLE_WINDOWS: usize = 200;
/// Muster counts new keys and merges the tables that slow its reads in the background, and looks for such work every 2 s.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// The CPU time of one operation in each round, in milliseconds.
pub(super) type Times = Vec<f64>;

/// What the trials of the two stores share.
pub(super) struct Turns {
    rounds: u64,
    /// Roughly how long a round lasts, with both turns.
    duration: Duration,
    /// The number of operations in a turn, which the slower store determines.
    operations: Cell<u64>,
    barrier: Barrier,
    /// It is fair, so the stores alternate.
    turn: Mutex<()>,
}

impl Turns {
    pub(super) fn new(rounds: u64, duration: Duration) -> Self {
        Self { rounds, duration, operations: Cell::new(u64::MAX), barrier: Barrier::new(2), turn: Mutex::new(()) }
    }
}

pub(super) struct Trial {
    /// The size of the input, which is the N in the row's title.
    pub(super) size: u64,
    pub(super) interface: Interface,
    pub(super) data: Rc<Data>,
    pub(super) servers: Rc<Servers>,
    /// The first nodes, with the leader first.
    pub(super) members: Vec<Member>,
    pub(super) credentials: Credentials,
    /// A connection to the leader as root.
    pub(super) root: Client,
    /// A connection to the leader as [`USER`].
    pub(super) grpc: Client,
    pub(super) http: reqwest::Client,
    /// Client processes that run throughout the measurement, and whose time counts.
    pub(super) client_pids: RefCell<Vec<u32>>,
    clients: u64,
    turns: Rc<Turns>,
    untimed: Cell<Duration>,
}

impl Trial {
    /// Starts the servers, and connects to them.
    pub(super) async fn start(row: &Row, size: u64, servers: Rc<Servers>, data: Rc<Data>, turns: Rc<Turns>) -> Self {
        let mut members = Vec::from_iter((0..row.nodes).map(|number| Member::new(format!("n{number}"))));
        members.iter().for_each(|member| servers.spawn(member, &members));
        let mut connections = join_all(members.iter().map(|member| servers.wait_until_serving(member, None))).await;
        if servers.store == Store::Muster && row.nodes > 1 {
            let [url, secret] = [servers.url(members[0].client), servers.path("secret")];
            let flags: &[&str] = if servers.is_secured() { &["-e", &url, "--secret", &secret] } else { &["-e", &url] };
            servers.run("muster", &[flags, &["wait", "safe-to-stop", "--timeout=1m"]].concat()).await;
        }
        let statuses = join_all(connections.iter().map(|to| call::<StatusResponse>(to, Method::Status, &Empty {})));
        let leader =
            statuses.await.iter().position(|status| status.leader == status.header.as_ref().unwrap().member_id);
        let leader = leader.expect("a leader");
        members.swap(0, leader);
        let root = connections.swap_remove(leader);

        let mut credentials = Credentials::default();
        if servers.is_secured() {
            add_user(&root, servers.store).await;
            servers.write_profile(USER, &members[0]).await;
            credentials = Credentials::from_profile(servers.path("profile"));
        }
        Self {
            size,
            interface: row.interface,
            grpc: servers.connect(&members[0], &credentials).await.expect("a connection"),
            http: muster_e2e::http::builder(&credentials).build().unwrap(),
            data,
            servers,
            members,
            credentials,
            root,
            client_pids: RefCell::default(),
            clients: row.clients,
            turns,
            untimed: Cell::default(),
        }
    }

    pub(super) fn is_etcd(&self) -> bool {
        self.servers.store == Store::Etcd
    }

    /// Returns the leader's URL.
    pub(super) fn url(&self) -> String {
        self.servers.url(self.members[0].client)
    }

    pub(super) async fn call<R: Message>(&self, method: Method, request: &impl Message) -> R {
        call(&self.grpc, method, request).await
    }

    /// Repeats an operation in turns with the other store, which makes as many. Each call gets a new number.
    pub(super) async fn measure(&self, operation: impl AsyncFn(u64)) -> Times {
        let Turns { rounds, duration, operations, barrier, turn } = &*self.turns;
        let repeat = |numbers| stream::iter(numbers).for_each_concurrent(self.clients as usize, |n| operation(n));

        // The warm-up also finds out how many operations fit into a turn.
        self.wait_until_idle().await;
        barrier.wait().await;
        let began = Instant::now();
        repeat(0..self.clients).await;
        let mut done = self.clients;
        let mut fitting = 0;
        if began.elapsed() < *duration {
            // The first operations have opened connections, so they say little about the rate.
            let began = Instant::now();
            while began.elapsed() < *duration / 8 {
                repeat(done..done + self.clients).await;
                done += self.clients;
            }
            fitting = ((done - self.clients) as f64 * duration.div_duration_f64(began.elapsed()) / 2.0) as u64;
        }
        operations.update(|other| other.min(fitting.max(self.clients)));
        self.wait_until_idle().await;
        barrier.wait().await;

        let mut times = Times::new();
        for _ in 0..*rounds {
            let _turn = turn.lock().await;
            let before = self.cpu_time();
            self.untimed.take();
            repeat(done..done + operations.get()).await;
            done += operations.get();
            // Work that a store defers for a moment counts too.
            self.wait_until_idle().await;
            let used = self.cpu_time() - before - self.untimed.get();
            times.push(used.as_secs_f64() * 1e3 / operations.get() as f64);
        }
        // A client process that ended during the other store's turn would be counted there.
        barrier.wait().await;
        times
    }

    /// Like [`Self::measure`], for reads that follow a bulk load. Both stores first serve them for [`SETTLE_TIME`].
    pub(super) async fn measure_settled(&self, read: impl AsyncFn(u64)) -> Times {
        self.turns.barrier.wait().await;
        let began = Instant::now();
        for number in (0..).take_while(|_| began.elapsed() < SETTLE_TIME) {
            read(number).await;
        }
        self.measure(read).await
    }

    /// Leaves a step of an operation out of its time. The row must have one client.
    pub(super) async fn untimed<T>(&self, step: impl Future<Output = T>) -> T {
        self.wait_until_idle().await;
        let before = self.cpu_time();
        let result = step.await;
        self.wait_until_idle().await;
        self.untimed.update(|time| time + (self.cpu_time() - before));
        result
    }

    /// Returns a clock of the servers and the client processes. It includes every child that has ended, so only one store
    /// may be at work between two readings.
    fn cpu_time(&self) -> Duration {
        let mut pids = self.servers.pids();
        pids.extend(self.client_pids.borrow().iter());
        pids.extend((self.interface == Interface::Rust).then(process::id));
        machine::processor_time(&pids) + machine::processor_time_of_ended_children()
    }

    /// Waits until the servers use less than a tenth of a core.
    async fn wait_until_idle(&self) {
        let pids = self.servers.pids();
        for _ in 0..MAX_IDLE_WINDOWS {
            let before = machine::processor_time(&pids);
            sleep(IDLE_WINDOW).await;
            if machine::processor_time(&pids) - before < IDLE_WINDOW / 10 {
                return;
            }
        }
    }
}

/// Adds [`USER`], who may use the keys and the locks of the rows.
async fn add_user(root: &Client, store: Store) {
    // With a secret, Muster has root already, and authentication is on.
    let users: &[&str] = if store == Store::Etcd { &[USER, "root"] } else { &[USER] };
    for name in users.iter().map(|name| name.to_string()) {
        let user = UserAddRequest { name: name.clone(), password: "password".to_owned(), ..Default::default() };
        call::<Done>(root, Method::UserAdd, &user).await;
        call::<Done>(root, Method::RoleAdd, &NameRequest { name: name.clone() }).await;
        call::<Done>(root, Method::UserGrantRole, &UserGrantRoleRequest { user: name.clone(), role: name }).await;
    }
    for prefix in [PREFIX, "lock", "_locks/"] {
        allow(root, USER, prefix).await;
    }
    if store == Store::Etcd {
        call::<Done>(root, Method::AuthEnable, &Empty {}).await;
    }
}
