//! The network of a world: loopback, or one namespace for each process, with a veth pair from each to one bridge.
//!
//! ```text
//!   root namespace (this process)      PREFIX-hub: the bridge        PREFIX-etcd0, PREFIX-metasrv0, …
//!   198.18.N.1 on mchaosPID ────────── root ─┬─ etcd0 ────────────── eth0 198.18.N.2
//!                                            ├─ metasrv0 ─────────── eth0 198.18.N.5
//! ```
//!
//! The bridge has its own namespace, because Docker filters the bridges of the root namespace and tracks their connections. The
//! addresses are from the range for benchmarks (RFC 2544). Names contain this process's id, so that concurrent runs do not
//! collide, and a later run can remove what a crashed one left behind.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::process::Command;

use metasrv_tests::place::Place;

/// The prefix of each namespace's name.
const PREFIX: &str = "mchaos";

/// The network of one world. Dropping it removes its namespaces.
pub struct Network {
    /// The third byte of the addresses, and the socket that reserves it on this machine. `None` on loopback.
    subnet: Option<(u8, UnixListener)>,
    /// The namespaces, in the order of their creation. The first has the bridge.
    namespaces: Vec<String>,
}

/// Checks that namespaces can be created. The error names each missing tool or permission, and how to get it.
pub fn check_tools() -> Result<(), String> {
    let mut missing = Vec::new();
    if !rustix::process::geteuid().is_root() {
        missing.push("root, which network namespaces need (run the command as root)".to_owned());
    }
    for (program, package) in [("ip", "iproute2"), ("iptables", "iptables"), ("nft", "nftables")] {
        if run(program, "-V").is_err() {
            missing.push(format!("{program} (apt-get install {package})"));
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(format!("missing: {}", missing.join("; "))) }
}

/// Removes the namespaces of runs whose process is gone.
pub fn remove_leftovers() {
    for name in ip("netns list").unwrap_or_default().lines().filter_map(|line| line.split_whitespace().next())
    {
        if owner(name).is_some_and(|pid| !std::path::Path::new(&format!("/proc/{pid}")).exists()) {
            eprintln!("removing the leftover namespace {name}");
            // Another run may have been faster.
            let _ = ip(&format!("netns del {name}"));
        }
    }
}

/// Returns the id of the process that created a namespace, if the namespace belongs to a run.
pub fn owner(namespace: &str) -> Option<u32> {
    namespace.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok()
}

impl Network {
    /// Returns a network in which every place is 127.0.0.1. It cannot drop packets.
    pub fn loopback() -> Network {
        Network { subnet: None, namespaces: Vec::new() }
    }

    /// Creates the bridge, and connects this process to it. A process can have one such network at a time.
    pub fn isolated() -> Result<Network, String> {
        let reserve = |subnet: u8| {
            let name = SocketAddr::from_abstract_name(format!("{PREFIX}-subnet-{subnet}")).ok()?;
            Some((subnet, UnixListener::bind_addr(&name).ok()?))
        };
        // A random start avoids the routes of a run that has just crashed.
        let first: u8 = rand::random();
        let subnet = (0..=u8::MAX)
            .find_map(|offset| reserve(first.wrapping_add(offset)))
            .ok_or("all subnets are in use")?;
        let mut network = Network { subnet: Some(subnet), namespaces: Vec::new() };
        let (hub, link) = (network.add_namespace("hub")?, own_prefix());
        ip(&format!("-n {hub} link add br0 type bridge"))?;
        ip(&format!("-n {hub} link set br0 up"))?;
        // A kernel without that filter has no such setting.
        let _ = ip(&format!("netns exec {hub} sysctl -q -w net.bridge.bridge-nf-call-iptables=0"));
        ip(&format!("link add {link} type veth peer name root netns {hub}"))?;
        ip(&format!("-n {hub} link set root master br0 up"))?;
        ip(&format!("address add {}/24 dev {link}", network.host()))?;
        ip(&format!("link set {link} up"))?;
        Ok(network)
    }

    /// Returns the address at which all places reach this process.
    pub fn host(&self) -> String {
        self.address(1)
    }

    /// Creates a place. In an isolated network, it has its own namespace and address.
    pub fn place(&mut self, name: &str) -> Result<Place, String> {
        let Some(hub) = self.namespaces.first().cloned() else { return Ok(Place::here()) };
        let namespace = self.add_namespace(name)?;
        let host = self.address(self.namespaces.len());
        ip(&format!("-n {namespace} link set lo up"))?;
        ip(&format!("-n {namespace} link add eth0 type veth peer name {name} netns {hub}"))?;
        ip(&format!("-n {hub} link set {name} master br0 up"))?;
        ip(&format!("-n {namespace} address add {host}/24 dev eth0"))?;
        ip(&format!("-n {namespace} link set eth0 up"))?;
        Ok(Place { host, namespace: Some(namespace) })
    }

    /// Silently drops a place's packets in these chains, `INPUT` or `OUTPUT`.
    pub fn black_hole(&self, place: &Place, chains: &[&str]) -> Result<(), String> {
        chains.iter().try_for_each(|chain| {
            let interface = if *chain == "INPUT" { "-i" } else { "-o" };
            run_in(place, &format!("iptables -w -A {chain} {interface} eth0 -j DROP")).map(drop)
        })
    }

    /// Drops all packets between a place and `peers`, in both directions. Other hosts still reach the place.
    pub fn partition(&self, place: &Place, peers: &[Place]) -> Result<(), String> {
        let hosts = peers.iter().map(|peer| peer.host.as_str()).collect::<Vec<_>>().join(",");
        run_in(place, &format!("iptables -w -A INPUT -s {hosts} -j DROP"))?;
        run_in(place, &format!("iptables -w -A OUTPUT -d {hosts} -j DROP")).map(drop)
    }

    /// Drops the packets of a place's existing TCP connections and passes new ones, as a firewall does that has lost its state.
    /// Each call needs a new `number` above 0. Without `has_udp`, all datagrams are dropped too.
    pub fn lose_connections(&self, place: &Place, number: u32, has_udp: bool) -> Result<(), String> {
        let mut script = "add table inet lost; flush table inet lost".to_owned();
        for (hook, interface) in [("input", "iifname"), ("output", "oifname")] {
            let rule = format!("; add rule inet lost {hook} {interface} eth0");
            script += &format!("; add chain inet lost {hook} {{ type filter hook {hook} priority 0; }}");
            script += &format!("{rule} tcp flags & (syn|ack) == syn ct mark set {number}");
            script += &format!("{rule} meta l4proto tcp ct mark {number} accept{rule} meta l4proto tcp drop");
            if !has_udp {
                script += &format!("{rule} meta l4proto udp drop");
            }
        }
        run_in(place, &format!("nft {script}")).map(drop)
    }

    /// Drops all TCP packets of a place, and passes its datagrams.
    pub fn drop_tcp(&self, place: &Place) -> Result<(), String> {
        run_in(place, "iptables -w -A INPUT -i eth0 -p tcp -j DROP")?;
        run_in(place, "iptables -w -A OUTPUT -o eth0 -p tcp -j DROP").map(drop)
    }

    /// Stops dropping a place's packets. Returns the number of packets that were dropped.
    pub fn heal(&self, place: &Place) -> Result<u64, String> {
        let rules = run_in(place, "iptables -w -L -n -v -x");
        run_in(place, "iptables -w -F")?;
        // Only the lines of rules begin with a number, which is their packet count.
        Ok(rules?.lines().filter_map(|line| line.split_whitespace().next()?.parse::<u64>().ok()).sum())
    }

    /// Resets every connection to a port of a place. The kernel needs `CONFIG_INET_DIAG_DESTROY`.
    pub fn reset_connections(&self, place: &Place, port: u16) -> Result<(), String> {
        // `ss` prints one line for each reset connection, and silently skips what the kernel does not support.
        match run_in(place, &format!("ss -HKt state established sport = :{port}"))?.lines().count() {
            0 => Err("ss reset no connection".to_owned()),
            _ => Ok(()),
        }
    }

    fn address(&self, host: usize) -> String {
        self.subnet.as_ref().map_or(Place::here().host, |(subnet, _)| format!("198.18.{subnet}.{host}"))
    }

    fn add_namespace(&mut self, name: &str) -> Result<String, String> {
        let namespace = format!("{}-{name}", own_prefix());
        ip(&format!("netns add {namespace}"))?;
        self.namespaces.push(namespace.clone());
        // Some machines default to `bbr`, whose pacing timers only cost processor time on a veth pair.
        let _ = ip(&format!("netns exec {namespace} sysctl -q -w net.ipv4.tcp_congestion_control=cubic"));
        Ok(namespace)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if self.subnet.is_some() {
            // The link is missing if the network was not completed.
            let _ = ip(&format!("link del {}", own_prefix()));
        }
        for namespace in self.namespaces.iter().rev() {
            if let Err(error) = ip(&format!("netns del {namespace}")) {
                eprintln!("cannot remove {namespace}: {error}");
            }
        }
    }
}

fn own_prefix() -> String {
    format!("{PREFIX}{}", std::process::id())
}

fn ip(arguments: &str) -> Result<String, String> {
    run("ip", arguments)
}

/// Runs a command in a place's namespace. It never runs in the machine's own namespace.
fn run_in(place: &Place, command: &str) -> Result<String, String> {
    let namespace = place.namespace.as_deref().ok_or("network faults need an isolated world")?;
    ip(&format!("netns exec {namespace} {command}"))
}

/// Runs a program with the words of `arguments`, and returns its output.
fn run(program: &str, arguments: &str) -> Result<String, String> {
    let output = Command::new(program).args(arguments.split(' ')).output();
    let output = output.map_err(|error| format!("{program} does not run: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
