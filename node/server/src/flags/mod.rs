//! The node's flags, which can also be set through `MUSTER_*` variables or a TOML file (see [`muster_common::flags`]).
//!
//! `value` validates each value on its own, and this file checks that the values are consistent with each other. The
//! flags are declared in the same order as in `docs/reference/node.md`.

mod archive;
mod commands;
mod listen;
mod value;

use std::any::TypeId;
use std::ffi::OsString;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) use archive::{ArchiveFlags, ArchiveLocation};
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
pub use commands::{NodeCommand, Recover, Rejoin, Restore};
pub(crate) use commands::{StoreFlags, Verify};
pub(crate) use listen::DataFacts;
use listen::ListenAddress;
pub use listen::UnresolvedAddress;
use muster_api::quantity::{Size, Span};
use muster_common::flags::{Program, parse_positive_count, typed};
use muster_common::logging::LogFormat;
use muster_common::settings::{ClusterName, Kind, Role};
use muster_listener::{AllowedNetworks, TlsFlags};
use muster_store::datadir::state::DirState;
use muster_store::memory;
use muster_store::model::settings;

/// The largest value that Muster's API accepts unless `--max-value-size` is set.
pub const DEFAULT_MAX_VALUE_SIZE: Size = Size(1 << 20);

/// The output of `-h`, which fits a terminal of 80 by 24. clap's own layout needs several lines for each flag.
const SHORT_HELP: &str = "\
The Muster server: stores and replicates the data, and serves it over HTTP

Usage: muster-node [OPTIONS] [COMMAND]

Common options:
      --data-dir <DIR>          Where to store the data [default: ./muster-data]
      --http <ADDR>             Address for clients, on port 8050 by default
      --peer <ADDR>             Address for other nodes, on port 8051 by default
  -r, --registry-address <URL>  Find the other nodes through this registry
      --join <HOST:PORT,...>    Or find them at these addresses
      --bootstrap-expect <N>    Wait for N nodes before creating the cluster
      --name <NAME>             Name of this node [default: the host name]
      --secret <FILE>           Secure the cluster; see `muster secret new`
      --archive <URL>           Back up continuously to s3://BUCKET/PATH
      --config <FILE>           Read options from a TOML file

Offline commands: recover, rejoin, unfence, restore, check, verify, archive

Without options, the node runs as a cluster of one, for this machine only.
Run `muster-node --help` for all options and their environment variables.
";

/// The Muster server: keeps a copy of the data, replicates it with other nodes, and serves it over HTTP.
///
/// Every flag can also be set in the environment (MUSTER_ and the flag in capitals) or in a TOML file (--config). A
/// flag overrides the environment, which overrides the file. RUST_LOG sets the log level.
#[derive(Parser, Debug, Clone)]
#[command(name = "muster-node", version)]
pub struct Flags {
    /// Directory for this node's data.
    ///
    /// It also holds the node's identity and the known members. Each node needs its own. By default it is in the
    /// current directory, which needs no special privileges.
    #[arg(long, env = "MUSTER_DATA_DIR", value_name = "DIR", default_value = "./muster-data", global = true)]
    pub data_dir: PathBuf,

    /// Address to listen on for clients.
    ///
    /// By default 0.0.0.0:8050, but 127.0.0.1:8050 for a lone node that needs no credentials. A node is lone if it has no
    /// --secret, --registry-address, --join, --peer or --advertise, and no members on other machines. Port 0 picks a
    /// free port and remembers it in the data directory.
    #[arg(long, env = "MUSTER_HTTP", value_name = "ADDR", value_parser = value::parse_listen_address)]
    pub(crate) http: Option<ListenAddress>,

    /// Address to listen on for other nodes.
    ///
    /// Gossip uses UDP and replication uses TCP. By default 0.0.0.0:8051. A lone node uses the host of --http instead,
    /// or 127.0.0.1 if its clients need credentials and it has no --allowed-networks. Port 0 works as for --http.
    #[arg(long, env = "MUSTER_PEER", value_name = "ADDR", value_parser = value::parse_listen_address)]
    pub(crate) peer: Option<ListenAddress>,

    /// Peer addresses of members, to form or join a cluster without a registry.
    ///
    /// Repeat the flag for several members; the list may include this node. Nodes with the same list bootstrap one
    /// cluster together. None by default: a node with no registry and no cluster in its data directory bootstraps a
    /// cluster of its own.
    #[arg(long, env = "MUSTER_JOIN", value_name = "HOST:PORT", value_delimiter = ',',
          value_parser = value::parse_host_port)]
    pub(crate) join: Vec<String>,

    /// URL of a registry, through which nodes find each other.
    ///
    /// For example, http://127.0.0.1:8080. Repeat the flag for several registries. `-ra` is an alias. None by default:
    /// a node can also start with --join, or alone.
    #[arg(short = 'r', long, env = "MUSTER_REGISTRY_ADDRESS", value_name = "URL", value_delimiter = ',',
          value_parser = value::parse_registry_url)]
    pub(crate) registry_address: Vec<String>,

    /// Number of nodes to wait for before bootstrapping the cluster.
    ///
    /// The new cluster is not ready, and accepts no writes, until that many nodes have joined it. The nodes are found
    /// through the registry or --join. By default a registry waits for one node. Without a
    /// registry, all nodes listed in --join bootstrap the cluster together.
    #[arg(long, env = "MUSTER_BOOTSTRAP_EXPECT", value_name = "N", value_parser = parse_positive_count::<NonZeroU32>)]
    pub(crate) bootstrap_expect: Option<NonZeroU32>,

    /// Display name of this node.
    ///
    /// 1 to 64 bytes of printable text. The host name by default. Nodes identify each other by a UUID in the data
    /// directory, not by this name.
    #[arg(long, env = "MUSTER_NAME", default_value_t = value::default_node_name(), value_parser = value::parse_name)]
    pub name: String,

    /// TOML file that sets these flags by their long names.
    #[arg(long, env = "MUSTER_CONFIG", value_name = "FILE", global = true)]
    pub(crate) config: Option<PathBuf>,

    /// Host name or address at which others reach this node.
    ///
    /// By default the node's own address or, behind NAT such as Docker's, the address at which its peers find it. Set it
    /// if `muster doctor` says that they cannot, or for a single node behind NAT.
    #[arg(long, env = "MUSTER_ADVERTISE", value_name = "HOST", value_parser = value::parse_advertised_host)]
    #[arg(help_heading = "Network")]
    pub(crate) advertise: Option<String>,

    /// Make 0.0.0.0:8050 the default of --http even for a lone node.
    ///
    /// The images set this, because a container's loopback address cannot be published. Off by default.
    #[arg(long, env = "MUSTER_LISTEN_ALL")]
    #[arg(help_heading = "Network")]
    pub(crate) listen_all: bool,

    /// The networks that a port serves if it needs no credentials.
    #[command(flatten, next_help_heading = "Network")]
    pub allowed_networks: AllowedNetworks,

    /// Host names that requests may use, besides localhost, IP addresses and the names in --http and --advertise.
    ///
    /// This protects against DNS rebinding. By default, an open node that is not on loopback also accepts names without
    /// a dot, and those below .localhost, .local, .internal and .svc.
    #[arg(long, env = "MUSTER_ALLOWED_HOSTS", value_name = "NAME", value_delimiter = ',',
          value_parser = muster_listener::parse_host_name)]
    #[arg(help_heading = "Network")]
    pub allowed_hosts: Vec<String>,

    /// Origins whose web pages may use the API (CORS).
    ///
    /// For example, https://app.example.com. None by default, because such a page can do everything that its visitor
    /// can.
    #[allow(rustdoc::bare_urls, reason = "the comment is a help text")]
    #[arg(long, env = "MUSTER_ALLOWED_ORIGINS", value_name = "ORIGIN", value_delimiter = ',',
          value_parser = muster_listener::parse_origin)]
    #[arg(help_heading = "Network")]
    pub allowed_origins: Vec<String>,

    /// How long to keep serving after SIGTERM, while clients move to other nodes.
    ///
    /// Meanwhile, /readyz fails, and each HTTP/1.1 response closes its connection. Use this behind a load balancer, for
    /// clients that do not retry. 0s by default, so that the node stops within a second.
    #[arg(long, env = "MUSTER_SHUTDOWN_DELAY", value_name = "DURATION", default_value = "0s")]
    #[arg(help_heading = "Network")]
    pub(crate) shutdown_delay: Span,

    /// TLS for clients.
    #[command(flatten, next_help_heading = "Security")]
    pub tls: TlsFlags,

    /// Start a previously secured node without --secret.
    ///
    /// Any host in --allowed-networks can then copy all data. Off by default, so that a forgotten flag cannot expose a
    /// secured cluster.
    #[arg(long, env = "MUSTER_ALLOW_INSECURE")]
    #[arg(help_heading = "Security")]
    pub(crate) allow_insecure: bool,

    /// CA certificates for verifying registries, in PEM.
    ///
    /// Only needed for a registry with its own --tls-cert. By default, the node trusts the CA of --secret, or else the
    /// system's CAs. A node without a secret presents its --tls-cert if the registry asks for a client certificate.
    #[arg(long, env = "MUSTER_REGISTRY_CA", value_name = "FILE")]
    #[arg(help_heading = "Security")]
    pub(crate) registry_ca: Option<PathBuf>,

    /// Name of the cluster.
    ///
    /// A node never joins a cluster with a different name. `muster` by default, because most networks have only one
    /// cluster.
    #[arg(long, env = "MUSTER_CLUSTER", value_name = "NAME", default_value = "muster",
          value_parser = |text: &str| value::parse_name(text).map(ClusterName))]
    #[arg(help_heading = "Cluster")]
    pub cluster: ClusterName,

    /// Failure domain of this node, such as its rack or data center.
    ///
    /// The ring spreads the copies of a key over as many zones as possible. With three or more zones, no zone gets half
    /// of the votes. By default, each node is its own zone.
    #[arg(long, env = "MUSTER_ZONE", value_name = "NAME", value_parser = value::parse_name)]
    #[arg(help_heading = "Cluster")]
    pub(crate) zone: Option<String>,

    /// Run as a read replica, which never votes and owns no ring data.
    ///
    /// It serves reads and watches from its own copy, and forwards writes. The other nodes do not depend on it, so it
    /// suits a remote site. Clients use it only if they are given its address. Off by default.
    #[arg(long, env = "MUSTER_REPLICA")]
    #[arg(help_heading = "Cluster")]
    pub(crate) replica: bool,

    /// Leadership priority of this node.
    ///
    /// The healthy node with the highest priority leads. If that node fails and returns, it becomes the leader again
    /// once it has kept up with the log for 10s. 0 by default, so all nodes are equal.
    #[arg(long, env = "MUSTER_PRIORITY", value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    #[arg(help_heading = "Cluster")]
    pub(crate) priority: i32,

    /// Number of voting members in a new cluster.
    ///
    /// The other members only replicate. 5 by default: the cluster then survives two failures, and more voters would
    /// slow down every write. Change it later with `muster cluster config`.
    #[arg(long, env = "MUSTER_VOTERS", value_name = "N", default_value = settings::VOTERS.default.to_string(),
          value_parser = parse_positive_count::<NonZeroU32>)]
    #[arg(help_heading = "Cluster")]
    pub(crate) voters: NonZeroU32,

    /// How long a node may be down before its ring data moves to other nodes.
    ///
    /// At least 1s. A new node takes over that data immediately. 5m by default, so that a reboot or an upgrade moves no
    /// data. Like --voters, this only configures a new cluster.
    #[arg(long, env = "MUSTER_REPLACE_AFTER", value_name = "DURATION", default_value_t = settings::REPLACE_AFTER.default,
          value_parser = |text: &str| settings::REPLACE_AFTER.parse(text))]
    #[arg(help_heading = "Cluster")]
    pub(crate) replace_after: Span,

    /// Hand off the data and leave the cluster on SIGTERM or SIGINT.
    ///
    /// This is meant for nodes with ephemeral disks. If leaving is refused or interrupted, the node stays a member. If
    /// it starts again after it has left, it joins as a new node. Off by default, so that a restart moves no data.
    #[arg(long, env = "MUSTER_LEAVE_ON_STOP")]
    #[arg(help_heading = "Cluster")]
    pub(crate) leave_on_stop: bool,

    /// Exit if the data directory is empty.
    ///
    /// A node whose volume is not mounted yet would otherwise start as a new node, and might create an empty cluster.
    /// Off by default, because every node starts empty once. Add it after the node has joined its cluster.
    #[arg(long, env = "MUSTER_REQUIRE_DATA")]
    #[arg(help_heading = "Cluster")]
    pub(crate) require_data: bool,

    /// Stay compatible with the previous release, so that an upgrade can be rolled back.
    ///
    /// A rollback then keeps all writes. `muster cluster finalize-upgrade` ends the hold and enables the new features.
    /// Off by default: the cluster finalizes an upgrade as soon as all nodes run the new release. See
    /// docs/operations/upgrading.md.
    #[arg(long, env = "MUSTER_HOLD_VERSION")]
    #[arg(help_heading = "Cluster")]
    pub(crate) hold_version: bool,

    /// The continuous backup.
    #[command(flatten, next_help_heading = "Archive")]
    pub(crate) archive: ArchiveFlags,

    /// Largest value that either API accepts, up to 16MiB.
    ///
    /// By default, Muster's API accepts values of 1MiB, and etcd's API accepts requests of 1.5MiB, like etcd. A value
    /// is held in memory several times on its way through the cluster, so keep larger data in a file store.
    #[arg(long, env = "MUSTER_MAX_VALUE_SIZE", value_name = "SIZE", value_parser = value::parse_max_value_size)]
    #[arg(help_heading = "Limits and tuning")]
    pub max_value_size: Option<Size>,

    /// Maximum number of conditions in a transaction, and of operations in each branch.
    ///
    /// Up to 16384, for both APIs. By default, Muster's API accepts 4096, so that `muster apply` can write that many
    /// files, and etcd's API accepts 128, like etcd. Other writes wait while a transaction is applied.
    #[arg(long, env = "MUSTER_MAX_TXN_OPS", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=16_384))]
    #[arg(help_heading = "Limits and tuning")]
    pub max_txn_ops: Option<u16>,

    /// Memory that this node may use, which sizes its caches and budgets.
    ///
    /// At least 128MiB. By default, the smallest of the machine's memory and the limits of all cgroups. Set it if the
    /// node shares its machine, or cannot see its limit.
    #[arg(long, env = "MUSTER_MEMORY_LIMIT", value_name = "SIZE", value_parser = value::parse_memory_limit)]
    #[arg(help_heading = "Limits and tuning")]
    pub memory_limit: Option<Size>,

    /// Size of each keyspace's read cache.
    ///
    /// At least 1MiB. 64MiB by default, which holds the hot data of a small cluster. With less than 1GiB of memory, the
    /// default is a sixteenth of the memory limit.
    #[arg(long, env = "MUSTER_CACHE_SIZE", value_name = "SIZE", value_parser = value::parse_size_at_least_1_mib)]
    #[arg(help_heading = "Limits and tuning")]
    pub(crate) cache_size: Option<Size>,

    /// Interval between the leader's heartbeats.
    ///
    /// 50ms by default. While all members respond, the leader doubles the interval, but not beyond 250ms or a third of
    /// the election timeout.
    #[arg(long, env = "MUSTER_HEARTBEAT", value_name = "DURATION", default_value = "50ms")]
    #[arg(help_heading = "Limits and tuning")]
    pub(crate) heartbeat: Span,

    /// How long followers wait for a silent leader before they elect a new one.
    ///
    /// At least three heartbeats, and at most 1m. 300ms by default, so that writes resume half a second after a leader
    /// fails. With slow disks or distant peers, the nodes extend the timeout automatically.
    #[arg(long, env = "MUSTER_ELECTION_TIMEOUT", value_name = "DURATION", default_value = "300ms")]
    #[arg(help_heading = "Limits and tuning")]
    pub(crate) election_timeout: Span,

    /// Bytes per second that this node may spend on moving and repairing ring data.
    ///
    /// At least 1MiB. 16MiB by default, which leaves most of a gigabit network for requests.
    #[arg(long, env = "MUSTER_RING_RATE", value_name = "SIZE", default_value = "16MiB",
          value_parser = value::parse_size_at_least_1_mib)]
    #[arg(help_heading = "Limits and tuning")]
    pub(crate) ring_rate: Size,

    /// Amount of log written between snapshots.
    ///
    /// At least 1MiB, and at least --max-value-size. 64MiB by default: replaying that much after a crash takes about a
    /// second.
    #[arg(long, env = "MUSTER_SNAPSHOT_EVERY", value_name = "SIZE", default_value = "64MiB",
          value_parser = value::parse_size_at_least_1_mib)]
    #[arg(help_heading = "Limits and tuning")]
    pub snapshot_every: Size,

    /// Amount of log before the last snapshot to keep for slow followers.
    ///
    /// At least 1MiB. By default 64MiB, or up to the size of the data while a node is down or lagging.
    #[arg(long, env = "MUSTER_LOG_KEEP", value_name = "SIZE", value_parser = value::parse_size_at_least_1_mib)]
    #[arg(help_heading = "Limits and tuning")]
    pub log_keep: Option<Size>,

    /// Format of the log on standard error.
    ///
    /// Text by default.
    #[arg(long, env = "MUSTER_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t)]
    #[arg(help_heading = "Monitoring")]
    pub log_format: LogFormat,

    /// Extra address that serves only health checks and /metrics.
    ///
    /// It requires neither TLS nor credentials. None by default.
    #[arg(long, env = "MUSTER_METRICS_HTTP", value_name = "ADDR", value_parser = value::parse_listen_address)]
    #[arg(help_heading = "Monitoring")]
    pub(crate) metrics_http: Option<ListenAddress>,

    /// Log key and lease requests that take at least this long.
    ///
    /// These log lines are rate-limited. 500ms by default: a healthy write takes less, even between continents.
    #[arg(long, env = "MUSTER_SLOW_REQUEST", value_name = "DURATION", default_value = "500ms")]
    #[arg(help_heading = "Monitoring")]
    pub slow_request: Span,

    /// A command to run instead of the server.
    #[command(subcommand)]
    pub command: Option<NodeCommand>,

    /// What the defaults of `--http` and `--peer` depend on, besides other flags. The supervisor fills it in.
    #[arg(skip)]
    pub(crate) data: DataFacts,
}

/// Parses the flags of this process. Exits with status 2 if they are invalid.
pub fn parse() -> Flags {
    // clap decides whether `-h` belongs to a subcommand, which keeps its own help.
    if std::env::args_os().any(|arg| arg == "-h")
        && let Err(help) = Flags::command()
            .override_help(SHORT_HELP)
            .try_get_matches_from(std::env::args_os().map(expand_registry_alias))
        && help.kind() == ErrorKind::DisplayHelp
    {
        help.exit();
    }
    try_parse(std::env::args_os()).unwrap_or_else(|error| muster_common::flags::print_and_exit(error))
}

/// Parses the given arguments.
pub fn try_parse(args: impl IntoIterator<Item = OsString>) -> Result<Flags, clap::Error> {
    let flags: Flags = muster_common::flags::try_parse_for_server(args.into_iter().map(expand_registry_alias))?;
    if matches!(&flags.command, Some(NodeCommand::Archive { command, .. }) if command.url().is_empty()) {
        let why = "name the archive: s3://BUCKET/PATH or a directory";
        return Err(Flags::command().error(ErrorKind::MissingRequiredArgument, why));
    }
    match flags.find_conflicting_flags() {
        None => Ok(flags),
        Some(why) => Err(Flags::command().error(ErrorKind::ValueValidation, why)),
    }
}

/// Expands `-ra` and `-ra=URL`, which early documentation used. clap would parse them as `-r a` and `-r a=URL`.
fn expand_registry_alias(arg: OsString) -> OsString {
    match arg.to_str() {
        Some("-ra") => "--registry-address".into(),
        Some(text) => match text.strip_prefix("-ra=") {
            Some(url) => format!("--registry-address={url}").into(),
            None => arg,
        },
        None => arg,
    }
}

impl Program for Flags {
    const OWN_TYPES: &[(TypeId, Kind)] = &[typed::<ListenAddress>(Kind::Name), typed::<ArchiveLocation>(Kind::Path)];

    fn role(&self) -> Role {
        // A command joins no cluster. A directory that cannot be read gets a better error when the node opens it.
        let is_new =
            matches!(DirState::inspect(&self.data_dir), Ok(DirState::Empty | DirState::Foreign | DirState::Unjoined));
        if is_new && self.command.is_none() { Role::NewNode } else { Role::Member }
    }
}

impl Flags {
    /// The number of nodes that a new cluster waits for: `--bootstrap-expect`, or 1.
    pub(crate) fn expected_nodes(&self) -> u32 {
        self.bootstrap_expect.map_or(1, NonZeroU32::get)
    }

    /// Returns `--cache-size`, or the default under this process's memory limit.
    pub fn cache_size(&self) -> Size {
        self.cache_size.unwrap_or_else(|| Size(memory::CACHE.bytes() as u64))
    }

    /// Returns an error message if some flags contradict each other.
    fn find_conflicting_flags(&self) -> Option<String> {
        let Self { heartbeat, election_timeout, max_value_size, snapshot_every, .. } = self;
        if self.archive.restore_if_empty && self.archive.location.is_none() {
            return Some("--restore-if-empty needs --archive".to_owned());
        }
        if self.command.is_none() && self.archive.location.as_ref().is_some_and(|it| it.is_inside(&self.data_dir)) {
            return Some("--archive is inside --data-dir, so both would be lost together".to_owned());
        }
        if heartbeat.0.is_zero() {
            return Some("--heartbeat 0s would send heartbeats without a pause; the default is 50ms".to_owned());
        }
        if election_timeout.0 < heartbeat.0.saturating_mul(3) {
            return Some(format!(
                "--election-timeout {election_timeout} is less than three times --heartbeat {heartbeat}: one or two \
                 lost packets would depose a healthy leader; raise --election-timeout or lower --heartbeat"
            ));
        }
        if election_timeout.0 > Duration::from_secs(60) {
            return Some(format!(
                "--election-timeout {election_timeout} is more than 1m: writes could stop for that long after a leader \
                 fails; the default is 300ms"
            ));
        }
        let max_value_size = max_value_size.unwrap_or(DEFAULT_MAX_VALUE_SIZE);
        if *snapshot_every < max_value_size {
            return Some(format!(
                "--snapshot-every {snapshot_every} is less than --max-value-size {max_value_size}: every write could \
                 need a snapshot; raise --snapshot-every or lower --max-value-size"
            ));
        }
        let (http, peer) = (self.http_address(), self.peer_address());
        let same_host = http.ip() == peer.ip() || http.ip().is_unspecified() || peer.ip().is_unspecified();
        let are_resolved = self.http.iter().chain(&self.peer).all(|given| given.resolved.is_some());
        if http.port() != 0 && http.port() == peer.port() && same_host && are_resolved {
            return Some(format!(
                "--http {http} and --peer {peer} are the same TCP port; choose another for one of them"
            ));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_replication::timeouts::Timeouts;

    pub(super) fn run(args: &[&str]) -> Result<Flags, String> {
        let args = std::iter::once(&"muster-node").chain(args).map(OsString::from);
        try_parse(args).map_err(|error| error.to_string())
    }

    #[test]
    fn the_defaults_are_the_documented_ones() {
        let flags = run(&[]).unwrap();
        assert_eq!(&*flags.cluster, "muster");
        assert_eq!(flags.data_dir, PathBuf::from("./muster-data"));
        assert_eq!((flags.voters.get(), flags.bootstrap_expect, flags.priority), (5, None, 0));
        assert_eq!(flags.replace_after.to_string(), "5m");
        assert_eq!(Timeouts { heartbeat: flags.heartbeat.0, election: flags.election_timeout.0 }, Timeouts::DEFAULT);
        assert_eq!((flags.max_value_size, flags.max_txn_ops, flags.cache_size().0), (None, None, 64 << 20));
        assert!(!flags.name.is_empty() && flags.registry_address.is_empty() && flags.join.is_empty());
    }

    #[test]
    fn the_registry_may_be_written_in_every_documented_way() {
        for args in [&["-ra", "http://a:1"][..], &["-ra=http://a:1"], &["-r", "http://a:1"], &["-r=http://a:1"]] {
            assert_eq!(run(args).unwrap().registry_address, ["http://a:1"], "{args:?}");
        }
        let two = run(&["--registry-address", "http://a:1", "-ra", "http://b:2/"]).unwrap();
        assert_eq!(two.registry_address, ["http://a:1", "http://b:2"]);
    }

    #[test]
    fn invalid_flags_are_refused_with_the_reason() {
        let cases: &[(&[&str], &str)] = &[
            (&["--max-value-size", "17MiB"], "16MiB"),
            (&["--max-value-size", "0"], "16MiB"),
            (&["--max-value-size", "1MB"], "invalid size"),
            (&["--cache-size", "1KiB"], "at least 1MiB"),
            (&["--memory-limit", "127MiB"], "at least 128MiB"),
            (&["-r", "a:1"], "http://host:port"),
            (&["--name", ""], "1 to 64 bytes"),
            (&["--name", &"n".repeat(65)], "1 to 64 bytes"),
            (&["--name", "a\nb"], "printable"),
            (&["--cluster", ""], "1 to 64 bytes"),
            (&["--zone", ""], "1 to 64 bytes"),
            (&["--zone", "a "], "cannot use --zone"),
            (&["--http", "8050"], "host:port"),
            (&["--http", "127.0.0.1:8051", "--peer", "0.0.0.0:8051"], "same TCP port"),
            (&["--allowed-networks", "lan"], "10.0.0.0/24"),
            (&["--join", "somewhere"], "host:port"),
            (&["--join", "a:0"], "host:port"),
            (&["-ra", "registry:8080"], "http://"),
            (&["-ra", "ftp://registry"], "http://"),
            (&["-ra", "http://"], "http://"),
            (&["--advertise", "0.0.0.0"], "other hosts can reach"),
            (&["--advertise", "host:80"], "without a port"),
            (&["--archive", "https://host/bucket"], "s3://BUCKET/PATH"),
            (&["--archive", "s3://host:9000/bucket"], "AWS_ENDPOINT_URL"),
            (&["--archive-retention", "0d"], "at least 1s"),
            (&["--archive-ring-interval", "0s"], "at least 1s"),
            (&["--archive-upload-interval", "1m"], "from 1s to 30s"),
            (&["--archive", "muster-data/archive"], "lost together"),
            (&["--restore-if-empty"], "needs --archive"),
            (&["--voters", "0"], "a positive integer"),
            (&["--replace-after", "0s"], "at least 1s"),
            (&["--replace-after", "999ms"], "at least 1s"),
            (&["--bootstrap-expect", "0"], "a positive integer"),
            (&["--priority", "x"], "--priority"),
            (&["--heartbeat", "0s"], "without a pause"),
            (&["--heartbeat", "5"], "invalid duration"),
            (&["--election-timeout", "149ms"], "depose a healthy leader"),
            (&["--election-timeout", "61s"], "more than 1m"),
            (&["--max-value-size", "16MiB", "--snapshot-every", "8MiB"], "raise --snapshot-every"),
        ];
        for (args, why) in cases {
            let refused = run(args).unwrap_err();
            assert!(refused.contains(why), "{args:?}: {refused}");
        }
    }

    #[test]
    fn settings_follow_the_shared_table() {
        let keys = "switch=hold-version duration=slow-request size=cache-size path=data-dir archive=archive name=zone \
                    cluster=cluster list=registry-address";
        muster_test_support::settings::check_program(keys, |kind, args| {
            let flags = try_parse(["muster-node".into()].into_iter().chain(args)).map_err(|error| error.to_string())?;
            Ok(match kind {
                "switch" => flags.hold_version.to_string(),
                "duration" => flags.slow_request.0.as_millis().to_string(),
                "size" => flags.cache_size().0.to_string(),
                "path" => flags.data_dir.display().to_string(),
                "archive" => flags.archive.location.unwrap().to_string(),
                "name" => flags.zone.unwrap(),
                "cluster" => flags.cluster.0,
                _ => flags.registry_address.join(" "),
            })
        });
    }

    #[test]
    fn unusual_but_valid_flags_are_accepted() {
        for args in [
            &["--heartbeat", "50ms", "--election-timeout", "150ms"][..],
            &["--http", "[::1]:0", "--peer", "[::1]:0"],
            &["--http", "localhost:8050"],
            &["--http", "clients.invalid:1", "--peer", "peers.invalid:1", "--metrics-http", "metrics.invalid:1"],
            &["--priority", "-3"],
            &["--join", "[::1]:8051", "--join", "n2.example:8051"],
            &["--advertise", "fe80::1"],
            &["--replace-after", "1s"],
        ] {
            run(args).unwrap_or_else(|error| panic!("{args:?}: {error}"));
        }
    }

    #[test]
    fn the_short_help_fits_one_screen_and_agrees_with_the_flags() {
        assert!(SHORT_HELP.lines().count() < 24 && SHORT_HELP.lines().all(|line| line.len() <= 80));
        let command = Flags::command();
        assert!(SHORT_HELP.contains(&Vec::from_iter(command.get_subcommands().map(|it| it.get_name())).join(", ")));
        for line in SHORT_HELP.lines().filter(|line| line.starts_with(' ')) {
            let name = line.split(' ').find_map(|word| word.strip_prefix("--"));
            let flag = command.get_arguments().find(|flag| flag.get_long() == name).expect(line);
            for default in flag.get_default_values() {
                assert!(name == Some("name") || line.contains(default.to_str().unwrap()), "{line}");
            }
        }
    }

    #[test]
    fn every_help_explains_the_default() {
        let command = Flags::command();
        for arg in command.get_arguments().filter(|arg| !["config", "help", "version"].contains(&arg.get_id().as_str()))
        {
            let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
            assert!(help.to_lowercase().contains("by default"), "{}: {help}", arg.get_id());
            assert!(arg.get_env().is_some(), "{} cannot come from the environment", arg.get_id());
        }
    }

    #[test]
    fn the_help_of_a_recovery_is_as_it_was_reviewed() {
        let mut command = Flags::command().term_width(100);
        command.build();
        let recover = command.find_subcommand_mut("recover").unwrap();
        let help = recover.render_long_help().to_string();
        let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/help/recover.txt");
        muster_test_support::transcript::assert_matches(file, &help);
    }

    #[test]
    fn a_recovery_is_confirmed_on_the_command_line_only() {
        for args in [&["--data-dir", "/d", "recover"][..], &["recover", "--data-dir", "/d"]] {
            let flags = run(args).unwrap();
            assert_eq!(flags.data_dir, PathBuf::from("/d"), "{args:?}");
            assert!(matches!(flags.command, Some(NodeCommand::Recover(Recover { confirm: None, .. }))), "{args:?}");
        }
        assert!(run(&["recover", "--confirm", "yes"]).unwrap_err().contains("--confirm"));
        let command = Flags::command();
        let recover = command.find_subcommand("recover").unwrap();
        for name in ["confirm", "replace", "even_if_reached", "keep_later_entries"] {
            let arg = recover.get_arguments().find(|arg| arg.get_id() == name).unwrap();
            assert!(arg.get_env().is_none(), "{name} must not be left in an environment");
        }
    }

    #[test]
    fn the_reference_names_every_flag_and_no_other() {
        let text = include_str!("../../../../docs/reference/node.md");
        let rows = text.lines().filter_map(|line| line.strip_prefix("| `--")?.split(['`', ' ']).next());
        let named: Vec<&str> = rows.collect();
        let command = Flags::command();
        let known: Vec<&str> = command.get_arguments().filter_map(|arg| arg.get_long()).collect();
        assert_eq!(named, known);
    }
}
