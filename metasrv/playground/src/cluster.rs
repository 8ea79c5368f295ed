//! The processes of a playground: their binaries, ports and flags, and the order of startup and shutdown.
//!
//! Startup order is etcd, replicas, datanodes, each once the previous layer responds. Shutdown is in reverse,
//! so that each layer can still use the one it depends on: datanodes deregister, replicas hand over
//! leadership and drain, and etcd stops last.

use std::ffi::OsString;
use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::seq::SliceRandom as _;

use super::certificates::Certificates;
use super::child::{Child, ChildChange, ChildKind, ChildState, LaunchSpec};

/// Time allowed for a datanode to close its regions and deregister before it is killed.
const DATANODE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);
/// Time allowed for a replica to shut down before it is killed. The replica's own shutdown deadline is eight
/// seconds.
const METASRV_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for a replica to shut down while etcd is dead. Leadership cannot be handed over then.
const NO_ETCD_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for etcd to close its files and exit before it is killed.
const ETCD_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for a process to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which processes are polled during shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time after a datanode's start before the leader fills it. The default of a minute is too long to watch.
pub const BALANCE_DELAY: Duration = Duration::from_secs(2);
/// Interval between two plans of the leader. A new leader moves no region for four such rounds, which is two
/// minutes by default.
const PLANNER_ROUND: Duration = Duration::from_secs(1);
/// Number of datanodes that can be added to a running playground. Their certificates are issued at startup.
const MAX_ADDED_DATANODES: u16 = 10;

/// Numbers of replicas and datanodes in a playground.
#[derive(Clone, Copy, Debug)]
pub struct PlaygroundSize {
    /// Number of metasrv replicas. Without etcd there is one, with an embedded store.
    pub replicas: u16,
    /// Number of datanodes.
    pub datanodes: u16,
}

impl PlaygroundSize {
    /// Returns the highest number of datanodes that the playground can grow to.
    pub fn max_datanodes(self) -> u16 {
        self.datanodes + MAX_ADDED_DATANODES
    }
}

/// The processes of a playground.
pub struct Cluster {
    /// The processes in startup order: etcd, replicas, datanodes.
    pub children: Vec<Child>,
    /// The certificates of the processes, if TLS is enabled.
    pub certificates: Option<Certificates>,
    programs: Programs,
    /// Directory for the logs and data of all processes.
    data: PathBuf,
    /// Number of datanodes beyond which no more can be added.
    max_datanodes: usize,
    /// Keeps the ports reserved, because a killed child may be restarted.
    ports: PortReservations,
}

impl Cluster {
    /// Assigns names, ports, directories and flags to all processes, without starting any.
    ///
    /// # Errors
    /// Fails if there are not enough free ports.
    pub fn plan(
        programs: &Programs,
        size: PlaygroundSize,
        data: &Path,
        certificates: Option<&Certificates>,
    ) -> Result<Cluster, String> {
        let mut cluster = Cluster {
            children: Vec::new(),
            certificates: certificates.cloned(),
            programs: programs.clone(),
            data: data.to_owned(),
            max_datanodes: usize::from(size.max_datanodes()),
            ports: PortReservations::new(),
        };
        let store = match &programs.etcd {
            Some(program) => cluster.plan_etcd(program)?,
            None => vec!["--embedded".to_owned(), cluster.directory("m1")],
        };
        for index in 1..=size.replicas {
            cluster.plan_replica(format!("m{index}"), &store)?;
        }
        for _ in 0..size.datanodes {
            cluster.plan_datanode()?;
        }
        Ok(cluster)
    }

    /// Plans etcd. Returns the flags with which a replica uses it.
    fn plan_etcd(&mut self, program: &Path) -> Result<Vec<String>, String> {
        let client = self.ports.take()?;
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        let mut arguments = etcd_arguments(&self.directory("e1"), scheme, client);
        arguments.extend(self.certificates.iter().flat_map(Certificates::etcd_flags));
        let recipe = self.recipe("e1", program, arguments);
        self.children.push(Child::new("e1".to_owned(), ChildKind::Etcd, client, None, recipe));
        let mut store = vec!["--etcd-endpoints".to_owned(), format!("{scheme}://127.0.0.1:{client}")];
        store.extend(self.tls_flags("etcd-", "replica"));
        Ok(store)
    }

    fn plan_replica(&mut self, name: String, store: &[String]) -> Result<(), String> {
        let (grpc, http) = (self.ports.take()?, self.ports.take()?);
        let mut arguments = vec!["serve".to_owned()];
        arguments.extend(flags(&[
            ("--name", name.clone()),
            ("--grpc-addr", format!("127.0.0.1:{grpc}")),
            ("--http-addr", format!("127.0.0.1:{http}")),
            ("--balance-delay", metasrv_settings::value::format_duration(BALANCE_DELAY)),
            ("--sharding-round", metasrv_settings::value::format_duration(PLANNER_ROUND)),
        ]));
        arguments.extend_from_slice(store);
        arguments.extend(self.tls_flags("", "replica"));
        let recipe = self.recipe(&name, &self.programs.metasrv, arguments);
        self.children.push(Child::new(name, ChildKind::Metasrv, grpc, Some(http), recipe));
        Ok(())
    }

    /// Plans a datanode with the next free id, without starting it. Returns its name.
    ///
    /// # Errors
    /// Fails if the limit of datanodes is reached, or no port is free.
    pub fn plan_datanode(&mut self) -> Result<String, String> {
        let id = self.children_of_kind(ChildKind::Datanode).count() + 1;
        if id > self.max_datanodes {
            return Err(format!(
                "a playground accepts at most {MAX_ADDED_DATANODES} additional datanodes. Restart it with a larger --datanodes"
            ));
        }
        let (name, port) = (format!("d{id}"), self.ports.take()?);
        let mut arguments = vec!["run".to_owned()];
        arguments.extend(flags(&[
            ("--node-id", id.to_string()),
            ("--metasrv", self.metasrv_addrs().join(",")),
            ("--grpc-addr", format!("127.0.0.1:{port}")),
            ("--data", self.directory(&name)),
            // Shared storage lets the next owner of a region read its data.
            ("--shared", self.directory("regions")),
        ]));
        arguments.extend(self.tls_flags("", &format!("datanode-{id}")));
        let recipe = self.recipe(&name, &self.programs.datanode, arguments);
        self.children.push(Child::new(name.clone(), ChildKind::Datanode, port, None, recipe));
        Ok(name)
    }

    fn recipe(&self, name: &str, program: &Path, arguments: Vec<String>) -> LaunchSpec {
        let log = self.data.join(format!("{name}.log"));
        LaunchSpec { program: program.to_owned(), arguments, directory: self.data.clone(), log }
    }

    fn directory(&self, name: &str) -> String {
        self.data.join(name).display().to_string()
    }

    fn tls_flags(&self, between: &str, holder: &str) -> Vec<String> {
        self.certificates.as_ref().map(|it| it.flags(between, holder)).unwrap_or_default()
    }

    /// Returns the child processes of the given kind.
    pub fn children_of_kind(&self, kind: ChildKind) -> impl Iterator<Item = &Child> {
        self.children.iter().filter(move |child| child.kind == kind)
    }

    /// Returns the gRPC addresses of the replicas, ordered by replica name.
    pub fn metasrv_addrs(&self) -> Vec<String> {
        self.children_of_kind(ChildKind::Metasrv).map(Child::addr).collect()
    }

    /// Starts every child of the given kind that has never been started. Must be called on the main thread.
    ///
    /// # Errors
    /// Fails if a child cannot be started.
    pub fn start(&mut self, kind: ChildKind) -> Result<(), String> {
        let new = |child: &&mut Child| child.kind == kind && *child.state() == ChildState::Waiting;
        for child in self.children.iter_mut().filter(new) {
            child.start(&self.programs.metasrv)?;
        }
        Ok(())
    }

    /// Starts or restarts the named child. Must be called on the main thread.
    ///
    /// # Errors
    /// Fails if the name is unknown, or the child is already running or cannot be started.
    pub fn start_one(&mut self, name: &str) -> Result<(), String> {
        let at = self.position(name)?;
        self.children[at].start(&self.programs.metasrv)
    }

    /// Returns the child with the given name.
    ///
    /// # Errors
    /// Fails if the name is unknown.
    pub fn child(&mut self, name: &str) -> Result<&mut Child, String> {
        let at = self.position(name)?;
        Ok(&mut self.children[at])
    }

    fn position(&self, name: &str) -> Result<usize, String> {
        self.children
            .iter()
            .position(|child| child.name == name)
            .ok_or_else(|| format!("the playground has no process {name:?}"))
    }

    /// Polls all children. Returns the label and the change of each child whose state changed.
    pub fn poll_children(&mut self) -> Vec<(String, ChildChange)> {
        self.children
            .iter_mut()
            .filter_map(|child| child.poll_state().map(|change| (child.label(), change)))
            .collect()
    }

    /// Shuts down all children gracefully. Returns the labels of the children that timed out and were killed.
    pub async fn shut_down(&mut self) -> Vec<String> {
        // A paused process handles no signals, and would block the shutdown of processes that call it.
        self.children.iter().for_each(Child::unpause);
        // All datanodes are stopping, so their regions cannot move anywhere. A second signal makes a datanode
        // skip that wait.
        self.children_of_kind(ChildKind::Datanode).for_each(Child::interrupt);
        let mut killed = self.shut_down_kind(ChildKind::Datanode, DATANODE_SHUTDOWN_TIMEOUT).await;
        let farewell = self.children_of_kind(ChildKind::Etcd).all(Child::is_alive);
        let patience = if farewell { METASRV_SHUTDOWN_TIMEOUT } else { NO_ETCD_SHUTDOWN_TIMEOUT };
        killed.extend(self.shut_down_kind(ChildKind::Metasrv, patience).await);
        killed.extend(self.shut_down_kind(ChildKind::Etcd, ETCD_SHUTDOWN_TIMEOUT).await);
        killed
    }

    async fn shut_down_kind(&mut self, kind: ChildKind, patience: Duration) -> Vec<String> {
        self.children_of_kind(kind).for_each(Child::terminate);
        if tokio::time::timeout(patience, self.wait_for_exit(Some(kind))).await.is_ok() {
            return Vec::new();
        }
        let late: Vec<_> =
            self.children_of_kind(kind).filter(|child| child.is_alive()).map(Child::label).collect();
        self.children_of_kind(kind).for_each(Child::kill_now);
        // A process that survives SIGKILL is stuck in the kernel, and nothing more can be done.
        let _ = tokio::time::timeout(KILL_TIMEOUT, self.wait_for_exit(Some(kind))).await;
        late
    }

    /// Kills all children with SIGKILL and waits briefly for them to exit.
    pub async fn kill(&mut self) {
        self.children.iter().for_each(Child::kill_now);
        // A process that survives SIGKILL is stuck in the kernel, and nothing more can be done.
        let _ = tokio::time::timeout(KILL_TIMEOUT, self.wait_for_exit(None)).await;
    }

    /// Waits until all children of the given kind have exited, or all children if `kind` is `None`.
    async fn wait_for_exit(&mut self, kind: Option<ChildKind>) {
        loop {
            self.poll_children();
            let alive = |child: &Child| child.is_alive() && kind.is_none_or(|kind| child.kind == kind);
            if !self.children.iter().any(alive) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the number of running, unpaused children of the given kind, and the total number of that kind.
    pub fn count_up(&self, kind: ChildKind) -> (usize, usize) {
        let up = self.children_of_kind(kind).filter(|child| *child.state() == ChildState::Up).count();
        (up, self.children_of_kind(kind).count())
    }
}

fn flags(pairs: &[(&str, String)]) -> Vec<String> {
    pairs.iter().flat_map(|(flag, value)| [(*flag).to_owned(), value.clone()]).collect()
}

/// Returns the flags of an etcd that no web page in the user's browser can use.
fn etcd_arguments(directory: &str, scheme: &str, client: u16) -> Vec<String> {
    // A peer port checks no host name. This URL is a socket file in etcd's working directory.
    let (client, peer) = (format!("{scheme}://127.0.0.1:{client}"), "unix://e1-peer:0");
    vec![
        "--name=e1".to_owned(),
        format!("--data-dir={directory}"),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=e1={peer}"),
        "--initial-cluster-state=new".to_owned(),
        "--logger=zap".to_owned(),
        // CORS only hides responses. A page could still write through the gateway, with a form or a WebSocket.
        "--enable-grpc-gateway=false".to_owned(),
        format!("--cors={client}"),
        // Rejects a foreign name that resolves to loopback (DNS rebinding).
        "--host-whitelist=127.0.0.1,localhost".to_owned(),
    ]
}

/// Ports used by playgrounds. The range lies above Linux's ephemeral ports, which end at 60,999.
const PORT_RANGE: std::ops::Range<u16> = 61_000..65_500;

/// Reserves ports on 127.0.0.1 for children that may be killed and restarted. The ports are released on drop.
///
/// Binding a free port and closing it again is not enough: an outgoing connection or another playground could
/// take the port before the child binds it. So ports come from above Linux's ephemeral range, and each is
/// claimed by binding a Unix socket with an abstract name. Like the port, that name is scoped to the network
/// namespace. The kernel releases it however its process exits.
pub struct PortReservations {
    /// Ports not tried yet, in random order so that two playgrounds rarely collide.
    untried: Vec<u16>,
    claims: Vec<UnixDatagram>,
}

impl PortReservations {
    /// Creates an allocator with no ports reserved.
    pub fn new() -> PortReservations {
        let mut untried: Vec<u16> = PORT_RANGE.collect();
        untried.shuffle(&mut rand::rng());
        PortReservations { untried, claims: Vec::new() }
    }

    /// Reserves a port that has no listener and is not reserved by another playground.
    ///
    /// # Errors
    /// Fails if all ports in the range are in use.
    pub fn take(&mut self) -> Result<u16, String> {
        while let Some(port) = self.untried.pop() {
            let Some(claim) = claim(port) else { continue };
            if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_err() {
                continue;
            }
            self.claims.push(claim);
            return Ok(port);
        }
        Err(format!("no free port on 127.0.0.1 from {} to {}", PORT_RANGE.start, PORT_RANGE.end - 1))
    }
}

/// Binds the abstract socket that marks `port` as reserved. Returns `None` if the port is already reserved.
fn claim(port: u16) -> Option<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("metasrv-playground-port-{port}")).ok()?;
    UnixDatagram::bind_addr(&name).ok()
}

/// Hint on how to install etcd, shown when it is missing.
pub const ETCD_INSTALL_HINT: &str =
    "Pass the path of etcd with --etcd, or install it: sudo apt-get install etcd-server";

/// Paths of the binaries that a playground starts.
#[derive(Clone, Debug)]
pub struct Programs {
    /// Path of the current executable.
    pub metasrv: PathBuf,
    /// Path of the reference datanode, in the same directory as the current executable.
    pub datanode: PathBuf,
    /// Path of etcd. `None` if etcd is not installed or the embedded store was requested.
    pub etcd: Option<PathBuf>,
}

/// The metadata store that the user requested for the replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RequestedStore {
    /// etcd, started from this binary or else from `PATH`.
    Etcd(Option<PathBuf>),
    /// The embedded store of a single replica.
    Embedded,
}

impl Programs {
    /// Locates the binaries. etcd may be missing from `PATH`; the other binaries are required.
    ///
    /// # Errors
    /// Returns a message that names the missing binary and explains how to get it.
    pub fn find(wanted: &RequestedStore) -> Result<Programs, String> {
        let metasrv = std::env::current_exe()
            .map_err(|error| format!("cannot read the path of this program from /proc: {error}"))?;
        let datanode = metasrv.with_file_name("datanode");
        if !is_program(&datanode) {
            return Err(format!(
                "the program {} is missing. Install the crate datanode-reference in the same way as metasrv, or in a checkout run: cargo build -p datanode-reference",
                datanode.display()
            ));
        }
        let etcd = match wanted {
            RequestedStore::Embedded => None,
            RequestedStore::Etcd(Some(named)) if is_program(named) => {
                // Make the path absolute, because children run in a different working directory.
                Some(
                    std::path::absolute(named)
                        .map_err(|error| format!("cannot resolve {}: {error}", named.display()))?,
                )
            }
            RequestedStore::Etcd(Some(named)) => {
                return Err(format!("{} is not an executable file. {ETCD_INSTALL_HINT}", named.display()));
            }
            RequestedStore::Etcd(None) => find_in_path("etcd", std::env::var_os("PATH")),
        };
        Ok(Programs { metasrv, datanode, etcd })
    }
}

/// Returns the first executable called `name` in the absolute directories of the search path `path`.
pub fn find_in_path(name: &str, path: Option<OsString>) -> Option<PathBuf> {
    let path = path?;
    std::env::split_paths(&path)
        .filter(|directory| directory.is_absolute())
        .map(|directory| directory.join(name))
        .find(|candidate| is_program(candidate))
}

/// Returns whether `path` is a file with any execute bit set.
fn is_program(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(etcd: Option<PathBuf>, replicas: u16) -> Cluster {
        let programs = Programs { metasrv: "/bin/metasrv".into(), datanode: "/bin/datanode".into(), etcd };
        Cluster::plan(&programs, PlaygroundSize { replicas, datanodes: 2 }, Path::new("/data"), None).unwrap()
    }

    fn names(cluster: &Cluster) -> Vec<&str> {
        cluster.children.iter().map(|child| child.name.as_str()).collect()
    }

    #[test]
    fn with_etcd_every_replica_uses_it_and_every_datanode_knows_all_replicas() {
        let cluster = planned(Some("/bin/etcd".into()), 3);
        assert_eq!(names(&cluster), ["e1", "m1", "m2", "m3", "d1", "d2"]);
        let etcd = format!("http://{}", cluster.children[0].addr());
        let m3 = cluster.children[3].recipe.arguments.join(" ");
        assert!(m3.starts_with("serve --name m3 --grpc-addr 127.0.0.1:"), "{m3}");
        assert!(m3.ends_with(&format!("--etcd-endpoints {etcd}")), "{m3}");
        let d2 = cluster.children[5].recipe.arguments.join(" ");
        let addrs = cluster.metasrv_addrs().join(",");
        assert!(d2.starts_with(&format!("run --node-id 2 --metasrv {addrs} --grpc-addr ")), "{d2}");
        assert!(d2.ends_with("--data /data/d2 --shared /data/regions"), "{d2}");
    }

    #[test]
    fn with_certificates_each_has_its_own_and_etcd_wants_them() {
        let programs = Programs {
            metasrv: "/bin/metasrv".into(),
            datanode: "/bin/datanode".into(),
            etcd: Some("/bin/etcd".into()),
        };
        let size = PlaygroundSize { replicas: 1, datanodes: 2 };
        let certificates = Certificates::from_directory(Path::new("/c"));
        let cluster = Cluster::plan(&programs, size, Path::new("/data"), Some(&certificates)).unwrap();
        let line = |at: usize| cluster.children[at].recipe.arguments.join(" ");
        assert!(line(0).contains("--listen-client-urls=https://") && line(0).contains("--client-cert-auth"));
        assert!(line(1).contains("--etcd-endpoints https://"), "{}", line(1));
        assert!(line(1).contains("--etcd-tls-key /c/replica.key"), "{}", line(1));
        assert!(line(1).contains(" --tls-certificate /c/replica.pem"), "{}", line(1));
        assert!(line(3).contains(" --tls-certificate /c/datanode-2.pem"), "{}", line(3));
    }

    #[test]
    fn without_etcd_the_replica_keeps_its_own_store() {
        let cluster = planned(None, 1);
        assert_eq!(names(&cluster), ["m1", "d1", "d2"]);
        assert!(cluster.children[0].recipe.arguments.join(" ").ends_with("--embedded /data/m1"));
    }

    #[test]
    fn added_datanodes_get_the_next_ids_up_to_a_limit() {
        let mut cluster = planned(None, 1);
        assert_eq!(cluster.plan_datanode().unwrap(), "d3");
        assert!((1..MAX_ADDED_DATANODES).all(|_| cluster.plan_datanode().is_ok()));
        assert!(cluster.plan_datanode().unwrap_err().contains("at most 10 additional datanodes"));
        assert!(cluster.start_one("e1").is_err());
    }

    #[test]
    fn a_port_is_taken_once_until_its_holder_is_gone() {
        let mut ports = PortReservations::new();
        let port = ports.take().unwrap();
        assert!(PORT_RANGE.contains(&port));
        assert!(claim(port).is_none(), "it is taken");
        assert!(TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok(), "its user can bind it");
        drop(ports);
        assert!(claim(port).is_some(), "it is free again");
    }

    #[test]
    fn a_port_in_use_is_passed_over() {
        let mut first = PortReservations::new();
        let port = first.take().unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        drop(first);
        let mut second = PortReservations { untried: vec![port], claims: Vec::new() };
        assert!(second.take().is_err());
        drop(listener);
    }

    #[test]
    fn a_program_is_found_in_path_order_and_must_be_executable() {
        let directory = tempfile::tempdir().unwrap();
        let (first, second) = (directory.path().join("first"), directory.path().join("second"));
        for place in [&first, &second] {
            std::fs::create_dir(place).unwrap();
            std::fs::write(place.join("etcd"), "").unwrap();
        }
        let path = std::env::join_paths([&first, &second]).unwrap();
        assert_eq!(find_in_path("etcd", Some(path.clone())), None, "neither can be executed");
        for place in [&second, &first] {
            let executable = std::fs::Permissions::from_mode(0o755);
            std::fs::set_permissions(place.join("etcd"), executable).unwrap();
            assert_eq!(find_in_path("etcd", Some(path.clone())), Some(place.join("etcd")));
        }
        assert_eq!(find_in_path("etcd", None), None);
    }

    #[test]
    fn a_named_etcd_that_is_missing_is_an_error_and_not_a_reason_to_go_on_without() {
        // If the datanode binary has not been built, its absence is reported first.
        let error = Programs::find(&RequestedStore::Etcd(Some(PathBuf::from("/nowhere/etcd")))).unwrap_err();
        assert!(error.contains("/nowhere/etcd") || error.contains("datanode"), "{error}");
    }
}
