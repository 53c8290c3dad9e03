//! What is measured.

use futures_util::future::LocalBoxFuture;

use super::trial::{Times, Trial};
use super::{basics, commands, grpc, http};

/// The concurrency of small requests. With one client, both stores would mostly pay for waking threads.
const CLIENTS: u64 = 16;

/// How a row reaches Muster, and whose time counts besides the servers'.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interface {
    /// etcd gets the equivalent gRPC calls, because its JSON gateway is much slower.
    Http,
    Grpc,
    /// `muster` counts, and `etcdctl` or `etcdutl`.
    Cli,
    /// This process counts. It reaches etcd with the bare gRPC client of `muster-etcd-wire`.
    Rust,
    /// A process with `AsyncClient` counts, and one with aetcd.
    Python,
}

type Work = fn(&Trial) -> LocalBoxFuture<'_, Times>;

pub(super) struct Row {
    name: &'static str,
    pub(super) interface: Interface,
    /// The least N of the small and of the large input.
    pub(super) sizes: [u64; 2],
    pub(super) work: Work,
    pub(super) clients: u64,
    pub(super) nodes: usize,
    /// Whether the cluster has a secret, for each kind of cluster that the row runs on.
    pub(super) security: &'static [bool],
}

#[rustfmt::skip]
pub(super) fn all() -> Vec<Row> {
    use Interface::*;

    let mut rows = Vec::new();
    for (interface, clients) in [(Http, CLIENTS), (Grpc, CLIENTS), (Rust, CLIENTS), (Cli, 1), (Python, 1)] {
        let basics = [
            row(interface, "put N bytes", [256, 100_000], |t| Box::pin(basics::put(t))).clients(clients),
            row(interface, "get N bytes", [256, 100_000], |t| Box::pin(basics::get(t))).clients(clients),
            row(interface, "list N keys", [10, 10_000], |t| Box::pin(basics::list(t))),
            row(interface, "watch N keys being written", [1, 1_000], |t| Box::pin(basics::watch(t))),
            row(interface, "N contenders take a lock", [1, 16], |t| Box::pin(basics::lock(t))),
        ];
        rows.extend(basics.map(|row| Row { security: &[false, true], ..row }));
    }
    rows.extend([
        row(Grpc, "get an absent key among N", [1_000, 100_000], |t| Box::pin(grpc::get_absent(t))).clients(CLIENTS),
        row(Grpc, "list ten keys among N", [1_000, 100_000], |t| Box::pin(grpc::list_ten(t))).clients(CLIENTS),
        row(Grpc, "count N keys", [100, 100_000], |t| Box::pin(grpc::count(t))),
        row(Grpc, "put N bytes with prev_kv", [256, 100_000], |t| Box::pin(grpc::replace(t))).clients(CLIENTS),
        row(Grpc, "a transaction of N puts", [10, 100], |t| Box::pin(grpc::put_many(t))).clients(CLIENTS),
        row(Grpc, "a transaction of N gets", [2, 100], |t| Box::pin(grpc::get_many(t))).clients(CLIENTS),
        row(Grpc, "delete a prefix with N keys", [10, 20_000], |t| Box::pin(grpc::delete(t))),
        row(Grpc, "get a key N versions ago", [10, 5_000], |t| Box::pin(grpc::get_old(t))),
        row(Grpc, "list N keys ten versions ago", [10, 1_000], |t| Box::pin(grpc::list_old(t))),
        row(Grpc, "count N keys ten versions ago", [100, 10_000], |t| Box::pin(grpc::count_old(t))),
        row(Grpc, "list N keys before their delete", [100, 30_000], |t| Box::pin(grpc::list_deleted(t))),
        row(Grpc, "a put reaches N watches", [10, 1_000], |t| Box::pin(grpc::fan_out(t))),
        row(Grpc, "grant, fill and revoke a lease of N keys", [1, 10_000], |t| Box::pin(grpc::lease(t))),
        row(Grpc, "renew leases of a minute on N streams at a follower", [1, 24], |t| Box::pin(grpc::renew(t, 60))).nodes(3).secured(),
        row(Grpc, "renew leases of an hour on N streams at a follower", [1, 24], |t| Box::pin(grpc::renew(t, 3_600))).nodes(3).secured(),
        row(Grpc, "get with a role of N prefixes", [10, 1_000], |t| Box::pin(grpc::get_with_role(t))).clients(CLIENTS).secured(),
        row(Grpc, "100 puts with a role of N prefixes", [10, 1_000], |t| Box::pin(grpc::put_with_role(t))).clients(CLIENTS).secured(),
        row(Grpc, "change one of N users", [10, 1_000], |t| Box::pin(grpc::change_user(t))).secured(),
        row(Grpc, "a new TLS connection for N gets", [1, 20], |t| Box::pin(grpc::connect(t))).secured(),

        row(Http, "the history of a key with N versions", [100, 5_000], |t| Box::pin(http::key_history(t))),
        row(Http, "the history of a prefix with N changes", [100, 5_000], |t| Box::pin(http::prefix_history(t))),
        row(Http, "increment one of N counters", [1, 1_000], |t| Box::pin(http::increment(t))),
        row(Http, "put N bytes with a TTL", [256, 100_000], |t| Box::pin(http::put_with_ttl(t))).clients(CLIENTS),
        row(Http, "list the locks among N keys", [100, 100_000], |t| Box::pin(http::list_locks(t))),
        row(Http, "ring: put N bytes", [256, 100_000], |t| Box::pin(http::put_in_ring(t))).clients(CLIENTS).nodes(3),
        row(Http, "ring: get N bytes", [256, 100_000], |t| Box::pin(http::get_from_ring(t))).clients(CLIENTS).nodes(3),
        row(Http, "etcd's gateway: put and get N bytes", [256, 100_000], |t| Box::pin(http::gateway(t))).clients(CLIENTS),

        row(Cli, "export N keys", [100, 20_000], |t| Box::pin(commands::export(t))),
        row(Cli, "export N keys with a TTL", [100, 2_000], |t| Box::pin(commands::export_with_ttl(t))),
        row(Cli, "ring: export N keys", [100, 5_000], |t| Box::pin(commands::export_ring(t))).nodes(3),
        row(Cli, "import N keys, beside transactions", [100, 20_000], |t| Box::pin(commands::import(t))),
        row(Cli, "revert N keys, beside transactions", [100, 20_000], |t| Box::pin(commands::revert(t))),
        row(Cli, "apply one change in N files, beside a listing", [10, 1_000], |t| Box::pin(commands::apply(t))),
        row(Cli, "render one change in N files, beside a listing", [10, 2_000], |t| Box::pin(commands::render(t))),
        row(Cli, "the status with N keys", [100, 20_000], |t| Box::pin(commands::status(t))).nodes(3),
        row(Cli, "back up and verify N keys", [100, 100_000], |t| Box::pin(commands::back_up(t))),
        row(Cli, "restore N keys", [100, 500_000], |t| Box::pin(commands::restore(t))),
        row(Cli, "restore N keys, until the first write", [100, 500_000], |t| Box::pin(commands::restore_and_write(t))),
        row(Cli, "a new node gets N keys", [100, 500_000], |t| Box::pin(commands::join(t))),
    ]);
    rows
}

fn row(interface: Interface, name: &'static str, sizes: [u64; 2], work: Work) -> Row {
    Row { name, interface, sizes, work, clients: 1, nodes: 1, security: &[false] }
}

impl Row {
    fn clients(self, clients: u64) -> Self {
        Self { clients, ..self }
    }

    fn nodes(self, nodes: usize) -> Self {
        Self { nodes, ..self }
    }

    fn secured(self) -> Self {
        Self { security: &[true], ..self }
    }

    pub(super) fn title(&self) -> String {
        let interface = match self.interface {
            Interface::Http => "HTTP",
            Interface::Grpc => "gRPC",
            Interface::Cli => "CLI",
            Interface::Rust => "Rust",
            Interface::Python => "Python",
        };
        let mut title = format!("{interface}: {}", self.name);
        for (number, noun) in [(self.clients, "clients"), (self.nodes as u64, "nodes")] {
            if number > 1 {
                title += &format!(", {number} {noun}");
            }
        }
        title
    }
}
