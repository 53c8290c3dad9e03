//! Simulated machines: network namespaces on one bridge, so that a test can disconnect a machine.
//!
//! ```text
//! test, 10.x.y.1 ── switch (a namespace with a bridge) ──┬── machine 0, 10.x.y.11
//!                                                        ├── machine 1, 10.x.y.12
//!                                                        └── ...
//! ```
//!
//! The bridge has its own namespace, because the host's firewall may drop forwarded packets (container engines
//! configure it so). This needs root and `ip`; tests skip themselves if either is missing. All names begin with `mst`,
//! the process id of the test and a letter. Dropping a [`Net`] removes everything.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};

use crate::{Cluster, Node, Plan, RegistryServer};

/// Network namespaces, connected by a switch.
#[derive(Debug)]
pub struct Net {
    tag: String,
    subnet: [u8; 3],
    machines: usize,
    /// How often each machine has changed its address.
    moves: Vec<u8>,
}

/// Runs `ip`. An error contains its output.
fn ip(args: &str) -> Result<(), String> {
    match Command::new("ip").args(args.split_whitespace()).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("ip {args}: {}", String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(format!("ip: {error}")),
    }
}

/// Runs several `ip` commands, one per line, in a namespace.
fn ip_batch(space: &str, commands: &str) -> Result<(), String> {
    let told = |error: std::io::Error| format!("ip -batch: {error}");
    let mut command = Command::new("ip");
    command.args(["-n", space, "-batch", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(told)?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(commands.as_bytes()).map_err(told)?;
    }
    let output = child.wait_with_output().map_err(told)?;
    output.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

impl Net {
    /// A switch with this many machines.
    ///
    /// # Errors
    /// When the process is not root, or `ip` or its kernel support is missing.
    pub fn new(machines: usize) -> Result<Self, String> {
        // Several tests of a process may each have a network at the same time.
        static NETS: AtomicU8 = AtomicU8::new(0);
        let pid = std::process::id();
        let number = NETS.fetch_add(1, Ordering::Relaxed) % 26;
        // A step of 1,009 avoids the subnet of the process with the next id.
        let [low, high, ..] = (pid + u32::from(number) * 1_009).to_le_bytes();
        let tag = format!("mst{pid}{}", char::from(b'a' + number));
        let net = Self { tag, subnet: [10, high, low], machines, moves: vec![0; machines] };
        let [a, b, c] = net.subnet;
        let switch = net.switch();
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add bridge type bridge"))?;
        ip(&format!("-n {switch} link set bridge up"))?;
        ip(&format!("link add {} type veth peer name host netns {switch}", net.tag))?;
        ip(&format!("-n {switch} link set host master bridge up"))?;
        ip(&format!("addr add {a}.{b}.{c}.1/24 dev {}", net.tag))?;
        ip(&format!("link set {} up", net.tag))?;
        for machine in 0..machines {
            let space = net.namespace(machine);
            let cable = cable(machine);
            let at = net.address(machine);
            ip(&format!("netns add {space}"))?;
            let mac_address = mac_address(machine);
            ip(&format!(
                "link add {cable} netns {switch} type veth peer name eth0 address {mac_address} netns {space}"
            ))?;
            ip(&format!("-n {switch} link set {cable} master bridge up"))?;
            ip(&format!("-n {space} addr add {at}/24 dev eth0"))?;
            ip(&format!("-n {space} link set lo up"))?;
            ip(&format!("-n {space} link set eth0 up"))?;
        }
        Ok(net)
    }

    /// Adds permanent ARP entries for all machines. Needed for more than about 30 machines: the kernel's ARP table has
    /// 1,024 entries for all namespaces together, and packets are lost when it is full.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn introduce(&self) -> Result<(), String> {
        for machine in 0..self.machines {
            let others = (0..self.machines).filter(|&other| other != machine);
            let line = |other| {
                format!("neigh replace {} lladdr {} dev eth0 nud permanent\n", self.address(other), mac_address(other))
            };
            ip_batch(&self.namespace(machine), &others.map(line).collect::<String>())?;
        }
        Ok(())
    }

    /// Starts a registry on the host and a node on every machine, and waits until all nodes agree on the members. The
    /// nodes use default ports on every interface and know only the registry's address.
    pub async fn cluster(&self) -> Cluster {
        self.cluster_with(&[]).await
    }

    /// Like [`Self::cluster`], with further flags for the nodes.
    pub async fn cluster_with(&self, flags: &[&str]) -> Cluster {
        let [a, b, c] = self.subnet;
        let mut cluster = Plan::new(0).expect(self.machines).without_registry().lay();
        let registry_at = SocketAddr::from(([a, b, c, 1], 8080));
        cluster.registry = RegistryServer::new(&cluster.directory("registry"), registry_at, &[]);
        cluster.registry.start().await;
        for machine in 0..self.machines {
            let name = format!("n{}", machine + 1);
            let expect = self.machines.to_string();
            let args = ["-ra", &cluster.registry.url(), "--bootstrap-expect", &expect];
            let args = args.iter().chain(flags).map(|&flag| flag.to_owned());
            let host = IpAddr::V4(self.address(machine));
            let node = Node::new(&name, &cluster.directory(&name), args).on(self.namespace(machine), host);
            cluster.nodes.push(node);
        }
        cluster.start_all().await;
        cluster
    }

    fn switch(&self) -> String {
        format!("{}s", self.tag)
    }

    /// Namespace of a machine, for [`Process::in_netns`](crate::Process::in_netns).
    pub fn namespace(&self, machine: usize) -> String {
        format!("{}n{machine}", self.tag)
    }

    /// Address of the host, on which the test runs.
    pub fn host(&self) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, 1)
    }

    /// Number of machines.
    pub fn machines(&self) -> usize {
        self.machines
    }

    /// Address of a machine.
    pub fn address(&self, machine: usize) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        // At most 15 machines, each with 15 addresses in turn.
        Ipv4Addr::new(a, b, c, 11 + u8::try_from(machine).expect("a few machines") + 16 * (self.moves[machine] % 15))
    }

    /// Gives a machine a different address, and returns it.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn readdress(&mut self, machine: usize) -> Result<Ipv4Addr, String> {
        let space = self.namespace(machine);
        let before = self.address(machine);
        self.moves[machine] = self.moves[machine].wrapping_add(1);
        let after = self.address(machine);
        // Remove the old address first: with the first address of a subnet, the kernel also removes those added later.
        ip(&format!("-n {space} addr del {before}/24 dev eth0"))?;
        ip(&format!("-n {space} addr add {after}/24 dev eth0"))?;
        Ok(after)
    }

    /// Gives a machine an additional IPv6 address, and returns it.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn add_ipv6(&self, machine: usize) -> Result<Ipv6Addr, String> {
        let at = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1 + u16::try_from(machine).unwrap_or(u16::MAX - 1));
        // `nodad`: the subnet has no other machine that could use this address.
        ip(&format!("-n {} addr add {at}/64 dev eth0 nodad", self.namespace(machine)))?;
        Ok(at)
    }

    /// Sets the MTU of a machine. The default is 1,500 bytes.
    ///
    /// # Errors
    /// When `ip` fails.
    pub fn set_mtu(&self, machine: usize, bytes: u16) -> Result<(), String> {
        ip(&format!("-n {} link set eth0 mtu {bytes}", self.namespace(machine)))
    }

    /// Disconnects a machine. Its packets are dropped silently in both directions.
    ///
    /// # Panics
    /// When `ip` fails.
    pub fn cut(&self, machine: usize) {
        // Disconnect it at the switch, so that the machine keeps its addresses and routes.
        ip(&format!("-n {} link set {} nomaster", self.switch(), cable(machine))).expect("cut a cable");
    }

    /// Takes a machine's network interface down. Together with killing its processes, this simulates a power failure.
    ///
    /// # Panics
    /// When `ip` fails.
    pub fn power_off(&self, machine: usize) {
        ip(&format!("-n {} link set eth0 down", self.namespace(machine))).expect("take a link down");
    }

    /// Takes the network interface up again.
    ///
    /// # Panics
    /// When `ip` fails.
    pub fn power_on(&self, machine: usize) {
        ip(&format!("-n {} link set eth0 up", self.namespace(machine))).expect("take a link up");
    }

    /// Silently drops all packets between two machines. Other connections are unaffected.
    ///
    /// # Panics
    /// When `ip` fails.
    pub fn part(&self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            // Address the frames to a MAC address that no interface has.
            let space = self.namespace(from);
            let at = self.address(to);
            ip(&format!("-n {space} neigh replace {at} lladdr 02:00:00:00:00:fe dev eth0 nud permanent"))
                .expect("part two machines");
        }
    }

    /// Reconnects two machines.
    ///
    /// # Panics
    /// When `ip` fails.
    pub fn join(&self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            let space = self.namespace(from);
            let at = self.address(to);
            ip(&format!("-n {space} neigh del {at} dev eth0")).expect("join two machines");
        }
    }

    /// Reconnects a machine.
    ///
    /// # Panics
    /// When `ip` fails.
    pub fn heal(&self, machine: usize) {
        ip(&format!("-n {} link set {} master bridge", self.switch(), cable(machine))).expect("heal a cable");
    }

    /// Splits a machine's cable at the switch. The caller forwards frames between the two ends; see
    /// [`Wire`](crate::wire::Wire).
    ///
    /// # Errors
    /// When `ip` fails.
    pub(crate) fn cut_in_two(&self, machine: usize) -> Result<SplitCable, String> {
        let joint = SplitCable { switch: self.switch(), space: self.namespace(machine), machine };
        let switch = &joint.switch;
        let near = cable(machine);
        let far = joint.far();
        ip(&format!("-n {switch} link add {far} type veth peer name plug{machine}"))?;
        // Without a physical interface in the path, the kernel would send many packets as one. Limit both ends to
        // single packets.
        ip(&format!("-n {switch} link set plug{machine} gso_max_segs 1"))?;
        ip(&format!("-n {} link set eth0 gso_max_segs 1", joint.space))?;
        ip(&format!("-n {switch} link set {near} nomaster"))?;
        ip(&format!("-n {switch} link set {far} up"))?;
        ip(&format!("-n {switch} link set plug{machine} master bridge up"))?;
        Ok(joint)
    }

    /// Silently drops all packets in one direction.
    ///
    /// # Errors
    /// When `nft` or its kernel support is missing.
    pub fn cut_one_way(&self, machine: usize, way: Way) -> Result<(), String> {
        let (hook, at) = match way {
            Way::Out => ("output", "oifname"),
            Way::In => ("input", "iifname"),
        };
        let rules = format!(
            "add table inet cut; add chain inet cut way {{ type filter hook {hook} priority 0; }}; \
             add rule inet cut way {at} \"eth0\" drop"
        );
        self.nft(machine, &rules).map(drop)
    }

    /// Ends [`Self::cut_one_way`].
    ///
    /// # Panics
    /// When `nft` fails.
    pub fn heal_one_way(&self, machine: usize) {
        self.nft(machine, "delete table inet cut").expect("reconnect a cable");
    }

    /// Silently drops this percentage of the packets that reach a machine, at random. They are dropped at the receiver,
    /// because dropping them at the sender would make its system call fail. `netem` is not used, because many kernels
    /// lack it.
    ///
    /// # Errors
    /// When `nft` is missing, or the kernel does not support random numbers in rules.
    pub fn lose(&self, machine: usize, percent: u32) -> Result<(), String> {
        let rules = format!(
            "add table inet loss; add chain inet loss way {{ type filter hook input priority 0; }}; \
             add rule inet loss way iifname \"eth0\" numgen random mod 100 < {percent} counter drop"
        );
        self.nft(machine, &rules).map(drop)
    }

    /// Ends [`Self::lose`]. Returns the number of dropped packets.
    ///
    /// # Errors
    /// When no packets were being dropped.
    pub fn stop_packet_loss(&self, machine: usize) -> Result<u64, String> {
        let told = self.nft(machine, "list table inet loss")?;
        let dropped = told.split("counter packets ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
        self.nft(machine, "delete table inet loss")?;
        dropped.ok_or(told)
    }

    /// TCP connections between a machine and the others: the local and the remote address of each.
    ///
    /// # Errors
    /// When `ss` fails.
    pub fn streams(&self, machine: usize) -> Result<Vec<(SocketAddrV4, SocketAddrV4)>, String> {
        let others: Vec<Ipv4Addr> =
            (0..self.machines).filter(|&other| other != machine).map(|other| self.address(other)).collect();
        let told = self.run(machine, &["ss", "-Htn", "state", "established"])?;
        let address = |word: &str| word.replace("[::ffff:", "").replace(']', "").parse::<SocketAddrV4>().ok();
        let ends = |line: &str| {
            let mut words = line.split_whitespace().skip(2);
            Some((address(words.next()?)?, address(words.next()?)?))
        };
        Ok(told.lines().filter_map(ends).filter(|(_, other)| others.contains(other.ip())).collect())
    }

    /// Runs `tc` on a machine and returns its output.
    ///
    /// # Errors
    /// When `tc` fails or cannot be started.
    pub fn tc(&self, machine: usize, args: &str) -> Result<String, String> {
        self.run(machine, &["tc"].into_iter().chain(args.split_whitespace()).collect::<Vec<_>>())
    }

    /// Limits the bandwidth towards a machine until [`Net::remove_bandwidth_limit`], with a queue of `latency_ms`.
    ///
    /// # Errors
    /// When `tc` fails or cannot be started.
    pub fn narrow(&self, machine: usize, kbit_per_second: u32, latency_ms: u32) -> Result<(), String> {
        let queue = format!("rate {kbit_per_second}kbit burst 16kb latency {latency_ms}ms");
        let args = format!("netns exec {} tc qdisc add dev {} root tbf {queue}", self.switch(), cable(machine));
        ip(&args)
    }

    /// Removes the bandwidth limit.
    pub fn remove_bandwidth_limit(&self, machine: usize) {
        // This fails if there is no limit.
        let _ = ip(&format!("netns exec {} tc qdisc del dev {} root", self.switch(), cable(machine)));
    }

    /// Runs `nft` on a machine and returns its output.
    pub(crate) fn nft(&self, machine: usize, rules: &str) -> Result<String, String> {
        self.run(machine, &["nft", rules])
    }

    /// Runs a program on a machine and returns its output.
    fn run(&self, machine: usize, program: &[&str]) -> Result<String, String> {
        let mut command = Command::new("ip");
        match command.args(["netns", "exec", &self.namespace(machine)]).args(program).output() {
            Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Ok(output) => Err(format!("{}: {}", program.join(" "), String::from_utf8_lossy(&output.stderr).trim())),
            Err(error) => Err(format!("ip: {error}")),
        }
    }
}

/// A direction, from the machine's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// The machine receives but cannot send.
    Out,
    /// The machine sends but cannot receive.
    In,
}

/// MAC address of a machine.
fn mac_address(machine: usize) -> String {
    format!("02:00:00:00:01:{machine:02x}")
}

/// A cable that is split in two. Dropping it restores the cable.
#[derive(Debug)]
pub(crate) struct SplitCable {
    switch: String,
    space: String,
    machine: usize,
}

impl SplitCable {
    /// The namespace of both ends.
    pub(crate) fn namespace(&self) -> &str {
        &self.switch
    }

    /// The machine's end.
    pub(crate) fn near(&self) -> String {
        cable(self.machine)
    }

    /// The switch's end.
    pub(crate) fn far(&self) -> String {
        format!("far{}", self.machine)
    }
}

impl Drop for SplitCable {
    fn drop(&mut self) {
        // Run the remaining commands even if one of them fails.
        let _ = ip(&format!("-n {} link del {}", self.switch, self.far()));
        let _ = ip(&format!("-n {} link set eth0 gso_max_segs {UNLIMITED}", self.space));
        let _ = ip(&format!("-n {} link set {} master bridge", self.switch, self.near()));
    }
}

/// The kernel's default: no limit.
const UNLIMITED: u32 = 65_535;

/// Name of a machine's cable at the switch.
fn cable(machine: usize) -> String {
    format!("port{machine}")
}

impl Drop for Net {
    fn drop(&mut self) {
        // Creation may have stopped halfway. Removing one end of a cable removes the other too, so a second removal
        // fails harmlessly.
        let _ = ip(&format!("link del {}", self.tag));
        for machine in 0..self.machines {
            let _ = ip(&format!("netns del {}", self.namespace(machine)));
        }
        let _ = ip(&format!("netns del {}", self.switch()));
    }
}
