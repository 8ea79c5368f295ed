//! A network of namespaces: one for each process, a pair of virtual cables from each to one bridge.
//!
//! ```text
//!   root namespace (this process)      PREFIX-hub: the bridge        PREFIX-m1, PREFIX-e1, …
//!   198.18.N.1 on mchaosPID ────────── root ─┬─ m1 ───────────────── eth0 198.18.N.11
//!                                            ├─ e1 ───────────────── eth0 198.18.N.21
//! ```
//!
//! The bridge lives in a namespace of its own, and nothing that it carries is filtered: a machine that runs Docker filters what
//! its own bridges carry, and keeps a record of every connection of the root namespace. The addresses are of the range that is set aside for measurements (RFC 2544). Names carry this process's id, so that two
//! runs do not meet, and a later run can tell what a crashed one left behind.

use std::process::Command;

use crate::place::Place;

/// Every namespace of ours begins so.
const PREFIX: &str = "mchaos";

/// Which packets a namespace drops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// Those that come in.
    In,
    /// Those that go out.
    Out,
    /// All of them.
    Both,
}

/// The network of one run. Gone when this is dropped.
pub struct Network {
    prefix: String,
    cable: String,
    subnet: u32,
    /// Namespaces that were made, in their order.
    made: Vec<String>,
}

/// What the command cannot do without, each with how to get it.
///
/// # Errors
/// One line for each thing that is missing.
pub fn check_tools() -> Result<(), String> {
    let mut missing = Vec::new();
    if !rustix::process::geteuid().is_root() {
        missing.push("root: network namespaces are made by root only (run it with sudo)".to_owned());
    }
    let found = |program: &str, version: &str| {
        Command::new(program).arg(version).output().is_ok_and(|output| output.status.success())
    };
    for (program, version, package) in [
        ("ip", "-V", "apt-get install iproute2"),
        ("iptables", "--version", "apt-get install iptables"),
        ("etcd", "--version", "make etcd"),
    ] {
        if !found(program, version) {
            missing.push(format!("{program} ({package})"));
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(format!("missing: {}", missing.join("; "))) }
}

/// Removes what runs left behind whose process is gone.
pub fn remove_leftovers() {
    let listed = Command::new("ip").args(["netns", "list"]).output();
    let Ok(output) = listed else { return };
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let name = line.split_whitespace().next().unwrap_or_default();
        let Some(pid) = owner(name) else { continue };
        if !std::path::Path::new(&format!("/proc/{pid}")).exists() {
            eprintln!("removing {name}, which a run that is gone left behind");
            // Another run may have been faster.
            let _ = run("ip", &["netns", "del", name]);
        }
    }
}

/// The id of the process that made a namespace of ours.
pub fn owner(namespace: &str) -> Option<u32> {
    namespace.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok()
}

impl Network {
    /// Makes the bridge and this process's own connection to it.
    ///
    /// # Errors
    /// What the system refused, with the command that it refused.
    pub fn new() -> Result<Network, String> {
        let pid = std::process::id();
        let prefix = format!("{PREFIX}{pid}");
        let mut network = Network { cable: prefix.clone(), subnet: pid % 256, prefix, made: Vec::new() };
        let hub = network.namespace("hub");
        network.make(&hub)?;
        ip(&format!("-n {hub} link add br0 type bridge"))?;
        ip(&format!("-n {hub} link set br0 up"))?;
        // Where there is no such filter there is no such switch.
        let _ =
            run("ip", &["netns", "exec", &hub, "sysctl", "-q", "-w", "net.bridge.bridge-nf-call-iptables=0"]);
        let cable = network.cable.clone();
        ip(&format!("link add {cable} type veth peer name root netns {hub}"))?;
        ip(&format!("-n {hub} link set root master br0 up"))?;
        ip(&format!("address add {}/24 dev {cable}", network.address(1)))?;
        ip(&format!("link set {cable} up"))?;
        Ok(network)
    }

    /// Makes a namespace with an address, connected to the bridge.
    ///
    /// # Errors
    /// As above.
    pub fn place(&mut self, name: &str, host: u8) -> Result<Place, String> {
        let (hub, namespace) = (self.namespace("hub"), self.namespace(name));
        self.make(&namespace)?;
        ip(&format!("-n {namespace} link set lo up"))?;
        ip(&format!("-n {namespace} link add eth0 type veth peer name {name} netns {hub}"))?;
        ip(&format!("-n {hub} link set {name} master br0 up"))?;
        let host = self.address(host);
        ip(&format!("-n {namespace} address add {host}/24 dev eth0"))?;
        ip(&format!("-n {namespace} link set eth0 up"))?;
        Ok(Place { host, namespace: Some(namespace) })
    }

    /// Drops packets of this place from now on. Nobody is told, as by a broken switch.
    ///
    /// # Errors
    /// As above.
    pub fn black_hole(&self, place: &Place, direction: Direction) -> Result<(), String> {
        let chains: &[&str] = match direction {
            Direction::In => &["INPUT"],
            Direction::Out => &["OUTPUT"],
            Direction::Both => &["INPUT", "OUTPUT"],
        };
        for chain in chains {
            let interface = if *chain == "INPUT" { "-i" } else { "-o" };
            filter(place, &["-A", chain, interface, "eth0", "-j", "DROP"])?;
        }
        Ok(())
    }

    /// Drops all packets between this place and `peers`, in both directions. Other hosts still reach the place.
    ///
    /// # Errors
    /// As above.
    pub fn partition(&self, place: &Place, peers: &[Place]) -> Result<(), String> {
        let hosts = peers.iter().map(|peer| peer.host.as_str()).collect::<Vec<_>>().join(",");
        filter(place, &["-A", "INPUT", "-s", &hosts, "-j", "DROP"])?;
        filter(place, &["-A", "OUTPUT", "-d", &hosts, "-j", "DROP"])
    }

    /// Returns the number of packets that this place has dropped since it was last healed.
    ///
    /// # Errors
    /// As above.
    pub fn dropped_packets(&self, place: &Place) -> Result<u64, String> {
        let namespace = place.namespace.as_deref().ok_or("this place has no namespace of its own")?;
        let rules = run("ip", &["netns", "exec", namespace, "iptables", "-w", "-L", "-n", "-v", "-x"])?;
        // Only the lines of rules begin with a number, which is their packet count.
        Ok(rules.lines().filter_map(|line| line.split_whitespace().next()?.parse::<u64>().ok()).sum())
    }

    /// Ends every connection to a port of this place, as a balancer does that is started anew; returns how many there were.
    /// Both ends are told.
    ///
    /// # Errors
    /// As above; also where the kernel cannot do it (it needs `CONFIG_INET_DIAG_DESTROY`).
    pub fn break_connections(&self, place: &Place, port: u16) -> Result<usize, String> {
        let namespace = place.namespace.as_deref().ok_or("this place has no namespace of its own")?;
        let port = format!(":{port}");
        let words = ["netns", "exec", namespace, "ss", "-HKt", "state", "established", "sport", "=", &port];
        // One line for each that was ended; what the kernel does not support is left out without a word.
        match run("ip", &words)?.lines().count() {
            0 => Err("ss ended no connection".to_owned()),
            broken => Ok(broken),
        }
    }

    /// Drops nothing of this place any more.
    ///
    /// # Errors
    /// As above.
    pub fn heal(&self, place: &Place) -> Result<(), String> {
        filter(place, &["-F"])
    }

    fn namespace(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }

    fn address(&self, host: u8) -> String {
        format!("198.18.{}.{host}", self.subnet)
    }

    fn make(&mut self, namespace: &str) -> Result<(), String> {
        ip(&format!("netns add {namespace}"))?;
        self.made.push(namespace.to_owned());
        // Linux's usual one. Some machines prefer `bbr`, which has a timer for each connection to pace what it sends: over cables
        // of no length that costs processor time and is good for nothing.
        let usual = "net.ipv4.tcp_congestion_control=cubic";
        let _ = run("ip", &["netns", "exec", namespace, "sysctl", "-q", "-w", usual]);
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // The cable's other end may have gone with its namespace already.
        let _ = run("ip", &["link", "del", &self.cable]);
        for namespace in self.made.iter().rev() {
            if let Err(error) = run("ip", &["netns", "del", namespace]) {
                eprintln!("{namespace} stays behind: {error}");
            }
        }
    }
}

fn ip(arguments: &str) -> Result<(), String> {
    run("ip", &arguments.split(' ').collect::<Vec<_>>()).map(|_| ())
}

/// Changes the packet filter inside of a place's namespace.
fn filter(place: &Place, arguments: &[&str]) -> Result<(), String> {
    let namespace = place.namespace.as_deref().ok_or("this place has no namespace of its own")?;
    let mut words = vec!["netns", "exec", namespace, "iptables", "-w"];
    words.extend(arguments);
    run("ip", &words).map(|_| ())
}

/// Runs a tool to its end; returns what it printed.
fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .map_err(|error| format!("{program} does not run: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(format!("{program} {}: {}", arguments.join(" "), why.trim()))
}
