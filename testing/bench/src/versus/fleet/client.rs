//! The child process of the fleet, with many clients. Each behaves like etcd's Go client: it renews its lease three
//! times in each TTL, and after a failure it resumes its watches on another node, from their last events.
//!
//! The process prints a line with a marker's number once all its watches have delivered that marker. Any other line
//! names a fault.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use muster_e2e::etcd::{prefix, revision};
use muster_e2e::raw_sockets::connect_from;
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Code, Method, Status};
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(super) const LEASE_TTL: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The clients of a process start this far apart.
const START_INTERVAL: Duration = Duration::from_millis(1);
const CLIENTS_PER_GROUP: u32 = 100;
const WATCHES: usize = 5;

/// For each marker, the number of watches that have delivered it. Marker 0 stands for their creation.
static DELIVERED: [AtomicU32; 3] = [const { AtomicU32::new(0) }; 3];

#[derive(Debug, clap::Args)]
pub(crate) struct Flags {
    first: u32,
    count: u32,
    servers: Vec<SocketAddr>,
}

struct FleetClient<'a> {
    flags: &'a Flags,
    number: u32,
    lease: i64,
    next_renewal: Instant,
    watches: [Watch; WATCHES],
}

#[derive(Clone, Copy, Default)]
struct Watch {
    /// The revision to resume from, or 0 until the watch was created.
    next_revision: i64,
    /// The version of the marker's key in the last event.
    version: i64,
    marker: usize,
}

/// Returns the key of each watch's marker. The watches of the second and the fourth key cover its directory.
pub(super) fn marker_keys(client: u32) -> [String; WATCHES] {
    [
        format!("/hosts/{client}/config"),
        format!("/hosts/{client}/jobs/next"),
        format!("/groups/{}", client / CLIENTS_PER_GROUP),
        "/flags/marker".to_owned(),
        "/leader".to_owned(),
    ]
}

pub(crate) async fn run(flags: Flags) {
    let flags: &Flags = Box::leak(Box::new(flags));
    let start = |number| {
        let next_renewal = Instant::now() + (LEASE_TTL / 3).mul_f64(rand::random());
        tokio::spawn(FleetClient { flags, number, lease: 0, next_renewal, watches: Default::default() }.run())
    };
    join_all((flags.first..flags.first + flags.count).map(start)).await;
}

impl FleetClient<'_> {
    async fn run(mut self) {
        sleep(START_INTERVAL * (self.number - self.flags.first)).await;
        let servers = &self.flags.servers;
        let mut server = self.number as usize % servers.len();
        let mut pause = Duration::ZERO;
        loop {
            let began = Instant::now();
            let _: Result<(), _> = self.use_server(servers[server]).await;
            server = (server + rand::random_range(1..servers.len())) % servers.len();
            // Back off while the attempts fail quickly.
            pause =
                if began.elapsed() > LEASE_TTL / 10 { Duration::ZERO } else { pause * 2 + Duration::from_millis(100) };
            sleep(pause.min(Duration::from_secs(2)).mul_f64(rand::random())).await;
        }
    }

    async fn use_server(&mut self, server: SocketAddr) -> Result<(), Status> {
        let lost = || Status::new(Code::Unavailable, "the connection is lost");
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(127, 200, 0, 1).to_bits() + self.number);
        let socket = timeout(CONNECT_TIMEOUT, connect_from(address, server)).await.map_err(|_| lost())?;
        let socket = socket.and_then(|socket| socket.set_nodelay(true).map(|()| socket)).map_err(|_| lost())?;
        let client = Client::new(socket, &format!("http://{server}")).await?;
        if self.lease == 0 {
            let grant = LeaseGrantRequest { ttl: LEASE_TTL.as_secs() as i64, id: 0 };
            self.lease = client.call_unary::<LeaseResponse>(Method::LeaseGrant, &grant).await?.id;
        }
        let mut renewals = client.start_bidi_stream(Method::LeaseKeepAlive).await?;
        let mut events = client.start_bidi_stream(Method::Watch).await?;
        for index in 0..WATCHES {
            events.send(&WatchRequest { create_request: Some(self.create_request(index)), ..Default::default() });
        }
        loop {
            tokio::select! {
                () = sleep_until(self.next_renewal) => {
                    renewals.send(&Lease { id: self.lease });
                    // Try again soon unless a response arrives.
                    self.next_renewal = Instant::now() + LEASE_TTL / 10;
                }
                renewed = renewals.next::<LeaseResponse>() => {
                    if renewed?.ok_or_else(lost)?.ttl <= 0 {
                        println!("a lease has ended");
                        self.lease = 0;
                        return Ok(());
                    }
                    self.next_renewal = Instant::now() + LEASE_TTL / 3;
                }
                response = events.next() => self.handle_watch_response(response?.ok_or_else(lost)?)?,
            }
        }
    }

    fn create_request(&self, index: usize) -> WatchCreateRequest {
        let key = marker_keys(self.number)[index].clone();
        let RangeRequest { key, range_end, .. } = match key.rfind('/') {
            Some(slash) if index % 2 == 1 => prefix(&key[..=slash]),
            _ => RangeRequest { key: key.into(), ..Default::default() },
        };
        let start_revision = self.watches[index].next_revision;
        WatchCreateRequest { key, range_end, start_revision, watch_id: index as i64 + 1, ..Default::default() }
    }

    fn handle_watch_response(&mut self, response: WatchResponse) -> Result<(), Status> {
        if response.canceled {
            println!("a watch was canceled: {}", response.cancel_reason);
            return Err(Status::OVERLOADED);
        }
        let watch = &mut self.watches[response.watch_id as usize - 1];
        let record_delivery = |marker: usize| {
            if DELIVERED[marker].fetch_add(1, Ordering::Relaxed) + 1 == self.flags.count * WATCHES as u32 {
                println!("{marker}");
            }
        };
        if response.created && watch.next_revision == 0 {
            watch.next_revision = revision(&response.header) + 1;
            record_delivery(0);
        }
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            if kv.version != watch.version + 1 {
                println!("an event was missed or doubled");
            }
            (watch.version, watch.next_revision) = (kv.version, kv.mod_revision + 1);
            let marker = usize::from(kv.value[0]);
            if marker > std::mem::replace(&mut watch.marker, marker) {
                record_delivery(marker);
            }
        }
        Ok(())
    }
}
