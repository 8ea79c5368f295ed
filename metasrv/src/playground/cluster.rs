//! What a playground consists of, in which order it starts, and in which order it ends.
//!
//! It starts from the bottom up, each part when the one below answers, and ends from the top down, so that each part
//! finds the one below still there for its farewell: datanodes leave, replicas hand over and drain, etcd goes last.

use std::ffi::OsString;
use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::seq::SliceRandom as _;

use super::child::{Change, Child, Kind, Recipe, State};
use super::secure::Certificates;

/// A datanode closes its regions and says goodbye.
const DATANODE_PATIENCE: Duration = Duration::from_secs(6);
/// A replica gives itself eight seconds.
const METASRV_PATIENCE: Duration = Duration::from_secs(10);
/// Without etcd there is nothing that a replica could hand over through.
const NO_FAREWELL: Duration = Duration::from_secs(1);
/// etcd closes its files.
const ETCD_PATIENCE: Duration = Duration::from_secs(5);
/// A killed process is cleared away by the kernel.
const KILL_PATIENCE: Duration = Duration::from_secs(2);
/// Between two looks at processes that are ending.
const LOOK: Duration = Duration::from_millis(20);

/// How many of each.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Replicas of metasrv. One, on a store of its own, where there is no etcd.
    pub replicas: u16,
    /// Datanodes.
    pub datanodes: u16,
}

/// The processes of a playground.
pub struct Cluster {
    /// From the bottom up.
    pub children: Vec<Child>,
    /// Where they have certificates.
    pub certificates: Option<Certificates>,
    metasrv: PathBuf,
    /// They stay taken as long as a child may be started again.
    _ports: Ports,
}

impl Cluster {
    /// Settles names, ports, directories and flags. Nothing is started.
    ///
    /// # Errors
    /// There are not enough free ports.
    pub fn plan(
        programs: &Programs,
        size: Size,
        data: &Path,
        certificates: Option<&Certificates>,
    ) -> Result<Cluster, String> {
        let mut ports = Ports::new();
        let mut children = Vec::new();
        let recipe = |name: &str, program: &Path, arguments: Vec<String>| Recipe {
            program: program.to_owned(),
            arguments,
            directory: data.to_owned(),
            log: data.join(format!("{name}.log")),
        };
        let directory = |name: &str| data.join(name).display().to_string();
        let secured = |between: &str, holder: &str| {
            certificates.map(|certificates| certificates.flags(between, holder)).unwrap_or_default()
        };
        let mut store = vec!["--embedded".to_owned(), directory("m1")];
        if let Some(program) = &programs.etcd {
            let (client, peer) = (ports.take()?, ports.take()?);
            let scheme = if certificates.is_some() { "https" } else { "http" };
            store = vec!["--etcd-endpoints".to_owned(), format!("{scheme}://127.0.0.1:{client}")];
            store.extend(secured("etcd-", "replica"));
            let mut arguments = etcd_arguments(&directory("e1"), scheme, client, peer);
            arguments.extend(certificates.into_iter().flat_map(Certificates::of_etcd));
            let recipe = recipe("e1", program, arguments);
            children.push(Child::new("e1".to_owned(), Kind::Etcd, client, None, recipe));
        }
        let mut addrs = Vec::new();
        for index in 1..=size.replicas {
            let name = format!("m{index}");
            let (grpc, http) = (ports.take()?, ports.take()?);
            addrs.push(format!("127.0.0.1:{grpc}"));
            let mut arguments = flags(&[
                ("--name", name.clone()),
                ("--grpc-addr", format!("127.0.0.1:{grpc}")),
                ("--http-addr", format!("127.0.0.1:{http}")),
            ]);
            arguments.insert(0, "serve".to_owned());
            arguments.extend(store.iter().cloned());
            arguments.extend(secured("", "replica"));
            let recipe = recipe(&name, &programs.metasrv, arguments);
            children.push(Child::new(name, Kind::Metasrv, grpc, Some(http), recipe));
        }
        for id in 1..=size.datanodes {
            let name = format!("d{id}");
            let port = ports.take()?;
            let mut arguments = flags(&[
                ("--node-id", id.to_string()),
                ("--metasrv", addrs.join(",")),
                ("--grpc-addr", format!("127.0.0.1:{port}")),
                ("--data", directory(&name)),
                // A region that moves is read by its next node.
                ("--shared", directory("regions")),
            ]);
            arguments.insert(0, "run".to_owned());
            arguments.extend(secured("", &format!("datanode-{id}")));
            let recipe = recipe(&name, &programs.datanode, arguments);
            children.push(Child::new(name, Kind::Datanode, port, None, recipe));
        }
        let certificates = certificates.cloned();
        Ok(Cluster { children, certificates, metasrv: programs.metasrv.clone(), _ports: ports })
    }

    /// The children of this kind.
    pub fn of(&self, kind: Kind) -> impl Iterator<Item = &Child> {
        self.children.iter().filter(move |child| child.kind == kind)
    }

    /// Where the replicas speak gRPC, in the order of their names.
    pub fn metasrv_addrs(&self) -> Vec<String> {
        self.of(Kind::Metasrv).map(Child::addr).collect()
    }

    /// Starts every child of this kind that was not started before. Must be called on the main thread.
    ///
    /// # Errors
    /// One of them cannot be started.
    pub fn start(&mut self, kind: Kind) -> Result<(), String> {
        let new = |child: &&mut Child| child.kind == kind && *child.state() == State::Waiting;
        for child in self.children.iter_mut().filter(new) {
            child.start(&self.metasrv)?;
        }
        Ok(())
    }

    /// Starts one child again. Must be called on the main thread.
    ///
    /// # Errors
    /// It runs, or cannot be started.
    pub fn start_one(&mut self, name: &str) -> Result<(), String> {
        let at = self.position(name)?;
        self.children[at].start(&self.metasrv)
    }

    /// The child of this name.
    ///
    /// # Errors
    /// There is none; the names that there are.
    pub fn child(&mut self, name: &str) -> Result<&mut Child, String> {
        let at = self.position(name)?;
        Ok(&mut self.children[at])
    }

    fn position(&self, name: &str) -> Result<usize, String> {
        self.children.iter().position(|child| child.name == name).ok_or_else(|| {
            let names: Vec<_> = self.children.iter().map(|child| child.name.as_str()).collect();
            format!("there is no {name} here; there are {}", names.join(", "))
        })
    }

    /// Looks at all children and says what changed, by name.
    pub fn look(&mut self) -> Vec<(String, Change)> {
        self.children.iter_mut().filter_map(|child| Some((child.name.clone(), child.look()?))).collect()
    }

    /// Ends all in good order. Returns the names of those that had to be killed because they did not end in time.
    pub async fn end(&mut self) -> Vec<String> {
        // A paused process hears nothing, and keeps those waiting that say goodbye to it.
        self.children.iter().for_each(Child::unpause);
        // All of them end: no region has anywhere to go. A second signal tells them not to wait for that.
        self.of(Kind::Datanode).for_each(Child::hurry);
        let mut killed = self.end_kind(Kind::Datanode, DATANODE_PATIENCE).await;
        let farewell = self.of(Kind::Etcd).all(Child::is_alive);
        let patience = if farewell { METASRV_PATIENCE } else { NO_FAREWELL };
        killed.extend(self.end_kind(Kind::Metasrv, patience).await);
        killed.extend(self.end_kind(Kind::Etcd, ETCD_PATIENCE).await);
        killed
    }

    async fn end_kind(&mut self, kind: Kind, patience: Duration) -> Vec<String> {
        self.of(kind).for_each(Child::ask_to_end);
        if tokio::time::timeout(patience, self.gone(Some(kind))).await.is_ok() {
            return Vec::new();
        }
        let late: Vec<_> =
            self.of(kind).filter(|child| child.is_alive()).map(|child| child.name.clone()).collect();
        self.of(kind).for_each(Child::kill_now);
        // The kernel keeps a process that is stuck in it; there is nothing more to be done.
        let _ = tokio::time::timeout(KILL_PATIENCE, self.gone(Some(kind))).await;
        late
    }

    /// Kills all at once.
    pub async fn kill(&mut self) {
        self.children.iter().for_each(Child::kill_now);
        // As above.
        let _ = tokio::time::timeout(KILL_PATIENCE, self.gone(None)).await;
    }

    /// Resolves when all children, or all of this kind, are gone.
    async fn gone(&mut self, kind: Option<Kind>) {
        loop {
            self.look();
            let alive = |child: &Child| child.is_alive() && kind.is_none_or(|kind| child.kind == kind);
            if !self.children.iter().any(alive) {
                return;
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// How many children of this kind run and are not paused, and how many there are.
    pub fn up(&self, kind: Kind) -> (usize, usize) {
        let up = self.of(kind).filter(|child| *child.state() == State::Up).count();
        (up, self.of(kind).count())
    }
}

fn flags(pairs: &[(&str, String)]) -> Vec<String> {
    pairs.iter().flat_map(|(flag, value)| [(*flag).to_owned(), value.clone()]).collect()
}

fn etcd_arguments(directory: &str, scheme: &str, client: u16, peer: u16) -> Vec<String> {
    let (client, peer) = (format!("{scheme}://127.0.0.1:{client}"), format!("http://127.0.0.1:{peer}"));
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
    ]
}

/// Linux gives ports up to 60,999 to outgoing connections.
const RANGE: std::ops::Range<u16> = 61_000..65_500;

/// The ports of one playground, from when they are taken until this value is dropped.
///
/// Free ports of 127.0.0.1, kept for children that may be killed and started again.
///
/// Asking the kernel for a free port and closing it again is not enough: before the child binds it, an outgoing
/// connection or another playground may get it. So ports come from above the range that Linux gives to outgoing
/// connections, and each one is claimed by a socket of an abstract name. Such a name belongs to the network namespace,
/// as the port does, and is gone with the process that holds it, however that ends.
pub struct Ports {
    /// Those not tried yet, in random order, so that two playgrounds seldom meet.
    untried: Vec<u16>,
    claims: Vec<UnixDatagram>,
}

impl Ports {
    /// None is taken yet.
    pub fn new() -> Ports {
        let mut untried: Vec<u16> = RANGE.collect();
        untried.shuffle(&mut rand::rng());
        Ports { untried, claims: Vec::new() }
    }

    /// Takes a port on which nobody listens and which no other playground has taken.
    ///
    /// # Errors
    /// All of them are in use.
    pub fn take(&mut self) -> Result<u16, String> {
        while let Some(port) = self.untried.pop() {
            let Some(claim) = claim(port) else { continue };
            if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_err() {
                continue;
            }
            self.claims.push(claim);
            return Ok(port);
        }
        Err(format!("no free port on 127.0.0.1 from {} to {}", RANGE.start, RANGE.end - 1))
    }
}

/// The socket that says that this port is taken; none if another process said so before.
fn claim(port: u16) -> Option<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("metasrv-playground-port-{port}")).ok()?;
    UnixDatagram::bind_addr(&name).ok()
}

/// How to get etcd, for people who do not have it.
pub const GET_ETCD: &str =
    "To get it: apt-get install etcd-server, or name the binary by --etcd PATH or METASRV_ETCD";

/// Where the programs are.
///
/// The programs that a playground starts: this one, its neighbour `datanode`, and etcd where the machine has it.
#[derive(Clone, Debug)]
pub struct Programs {
    /// This very program.
    pub metasrv: PathBuf,
    /// The reference datanode.
    pub datanode: PathBuf,
    /// etcd, where there is one and it is wanted.
    pub etcd: Option<PathBuf>,
}

/// Where replicas keep their state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// In etcd: this binary, or the one in PATH.
    Etcd(Option<PathBuf>),
    /// In a store of the one replica.
    Embedded,
}

impl Programs {
    /// Finds them. etcd may be missing, the others may not.
    ///
    /// # Errors
    /// A sentence that says what is missing and what to do.
    pub fn find(wanted: &Wanted) -> Result<Programs, String> {
        let metasrv = std::env::current_exe()
            .map_err(|error| format!("the path of this program cannot be read from /proc: {error}"))?;
        let datanode = metasrv.with_file_name("datanode");
        if !is_program(&datanode) {
            return Err(format!(
                "there is no program {}; it is built by: cargo build -p datanode-reference, or cargo install --git URL datanode-reference",
                datanode.display()
            ));
        }
        let etcd = match wanted {
            Wanted::Embedded => None,
            Wanted::Etcd(Some(named)) if is_program(named) => {
                // Children run in a directory of their own.
                Some(std::path::absolute(named).map_err(|error| format!("{}: {error}", named.display()))?)
            }
            Wanted::Etcd(Some(named)) => {
                return Err(format!("{} is no program that can be started. {GET_ETCD}", named.display()));
            }
            Wanted::Etcd(None) => in_path("etcd", std::env::var_os("PATH")),
        };
        Ok(Programs { metasrv, datanode, etcd })
    }
}

/// The first program of this name in the directories of `path`.
fn in_path(name: &str, path: Option<OsString>) -> Option<PathBuf> {
    let path = path?;
    std::env::split_paths(&path)
        .filter(|directory| directory.is_absolute())
        .map(|directory| directory.join(name))
        .find(|candidate| is_program(candidate))
}

/// Whether there is a file that somebody may execute.
fn is_program(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(etcd: Option<PathBuf>, replicas: u16) -> Cluster {
        let programs = Programs { metasrv: "/bin/metasrv".into(), datanode: "/bin/datanode".into(), etcd };
        Cluster::plan(&programs, Size { replicas, datanodes: 2 }, Path::new("/data"), None).unwrap()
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
        let size = Size { replicas: 1, datanodes: 2 };
        let certificates = Certificates::at(Path::new("/c"));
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
    fn an_unknown_name_is_answered_with_the_known_ones() {
        let mut cluster = planned(None, 1);
        assert_eq!(cluster.child("m9").err().unwrap(), "there is no m9 here; there are m1, d1, d2");
        assert!(cluster.start_one("e1").is_err());
    }
}

#[cfg(test)]
mod ports_tests {
    use super::*;

    #[test]
    fn a_port_is_taken_once_until_its_holder_is_gone() {
        let mut ports = Ports::new();
        let port = ports.take().unwrap();
        assert!(RANGE.contains(&port));
        assert!(claim(port).is_none(), "it is taken");
        assert!(TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok(), "its user can bind it");
        drop(ports);
        assert!(claim(port).is_some(), "it is free again");
    }

    #[test]
    fn a_port_in_use_is_passed_over() {
        let mut first = Ports::new();
        let port = first.take().unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        drop(first);
        let mut second = Ports { untried: vec![port], claims: Vec::new() };
        assert!(second.take().is_err());
        drop(listener);
    }
}

#[cfg(test)]
mod programs_tests {
    use super::*;

    #[test]
    fn a_program_is_found_in_path_order_and_must_be_executable() {
        let directory = tempfile::tempdir().unwrap();
        let (first, second) = (directory.path().join("first"), directory.path().join("second"));
        for place in [&first, &second] {
            std::fs::create_dir(place).unwrap();
            std::fs::write(place.join("etcd"), "").unwrap();
        }
        let path = std::env::join_paths([&first, &second]).unwrap();
        assert_eq!(in_path("etcd", Some(path.clone())), None, "neither can be executed");
        for place in [&second, &first] {
            let executable = std::fs::Permissions::from_mode(0o755);
            std::fs::set_permissions(place.join("etcd"), executable).unwrap();
            assert_eq!(in_path("etcd", Some(path.clone())), Some(place.join("etcd")));
        }
        assert_eq!(in_path("etcd", None), None);
    }

    #[test]
    fn a_named_etcd_that_is_missing_is_an_error_and_not_a_reason_to_go_on_without() {
        // The datanode may not be built beside this test; then it is that which is reported.
        let error = Programs::find(&Wanted::Etcd(Some(PathBuf::from("/nowhere/etcd")))).unwrap_err();
        assert!(error.contains("/nowhere/etcd") || error.contains("datanode"), "{error}");
    }
}
