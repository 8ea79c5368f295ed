//! A real etcd of one or three members, on free ports, in a directory that goes away with the test.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;

use crate::http;
use crate::place::Place;
use crate::ports::free_port;
use crate::process::Process;
use crate::wait::eventually;

/// Names the program of another etcd than the one on the PATH, as `make test-current-etcd` does.
pub const PROGRAM: &str = "METASRV_TEST_ETCD";

/// The etcd that tests run on.
pub fn program() -> PathBuf {
    std::env::var_os(PROGRAM).filter(|path| !path.is_empty()).map_or_else(|| "etcd".into(), PathBuf::from)
}

/// Flags that halve etcd's election timeout, so that even a split vote ends within a leader lease of 5 s.
pub const QUICK_ELECTIONS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

/// Flags with which a single member elects itself in 0.1 s instead of 0.7 s. They lower the shortest lease TTL from 2 s to 1 s, but
/// metasrv refuses a TTL below 2 s.
const QUICK_START: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=100"];

/// An election among members takes up to three seconds; a loaded machine takes longer to start them.
const READY: Duration = Duration::from_secs(30);

struct Member {
    name: String,
    place: Place,
    client_port: u16,
    peer_port: u16,
    process: Option<Process>,
}

impl Member {
    fn client_addr(&self) -> String {
        format!("{}:{}", self.place.host, self.client_port)
    }

    fn peer_addr(&self) -> String {
        format!("{}:{}", self.place.host, self.peer_port)
    }
}

/// A cluster of etcd members.
pub struct Etcd {
    members: Vec<Member>,
    directory: PathBuf,
    arguments: Vec<String>,
}

impl Etcd {
    /// Starts so many members and waits until they serve.
    pub async fn start(members: usize, directory: &Path) -> Etcd {
        Etcd::start_at(vec![Place::here(); members], Vec::new(), directory).await
    }

    /// Starts a member at each of these places, with further arguments, and waits until they serve.
    pub async fn start_at(places: Vec<Place>, arguments: Vec<String>, directory: &Path) -> Etcd {
        let members = places
            .into_iter()
            .enumerate()
            .map(|(index, place)| Member {
                name: format!("etcd-{index}"),
                place,
                client_port: free_port(),
                peer_port: free_port(),
                process: None,
            })
            .collect();
        let mut etcd = Etcd { members, directory: directory.to_owned(), arguments };
        for index in 0..etcd.members.len() {
            etcd.start_member(index);
        }
        etcd.ready().await;
        etcd
    }

    /// Waits until every running member serves linearizable reads.
    pub async fn ready(&self) {
        for member in self.members.iter().filter(|member| member.process.is_some()) {
            let what = format!("{} is healthy", member.name);
            eventually(READY, &what, async || {
                let answer = http::get(&member.client_addr(), "/health").await?;
                if answer.body.contains("\"health\":\"true\"") { Ok(()) } else { Err(answer.to_string()) }
            })
            .await;
        }
    }

    /// The addresses that clients use, as `metasrv serve --etcd-endpoints` takes them.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| format!("http://{}", member.client_addr())).collect()
    }

    /// The address, `host:port`, at which a member serves clients.
    pub fn addr(&self, index: usize) -> String {
        self.members[index].client_addr()
    }

    /// How many members there are, running or not.
    pub fn members(&self) -> usize {
        self.members.len()
    }

    /// The process of a member. Panics where it does not run.
    pub fn process(&self, index: usize) -> &Process {
        let member = &self.members[index];
        member.process.as_ref().unwrap_or_else(|| panic!("{} does not run", member.name))
    }

    /// Starts a member, again or for the first time; its data is what it was.
    pub fn start_member(&mut self, index: usize) {
        let cluster: Vec<_> = self
            .members
            .iter()
            .map(|member| format!("{}=http://{}", member.name, member.peer_addr()))
            .collect();
        let member = &self.members[index];
        let client = format!("http://{}", member.client_addr());
        let peer = format!("http://{}", member.peer_addr());
        let arguments = [
            format!("--name={}", member.name),
            format!("--data-dir={}", self.data_directory(index).display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster={}", cluster.join(",")),
            "--initial-cluster-state=new".to_owned(),
            "--logger=zap".to_owned(),
            // The default from 3.5 on. Without it a member that was cut off comes back with a higher raft term and costs etcd
            // its leader, for three seconds and more.
            "--pre-vote=true".to_owned(),
        ];
        let quick_start = QUICK_START.into_iter().filter(|_| self.starts_quickly());
        let arguments = arguments.iter().chain(&self.arguments).map(String::as_str).chain(quick_start);
        let namespace = member.place.namespace.as_deref();
        let process = Process::start_in(namespace, &member.name, &program(), arguments, &self.directory);
        self.members[index].process = Some(process);
    }

    /// Returns whether to add [`QUICK_START`]. These cases keep etcd's own timing:
    ///
    /// - A release build, which measures etcd as a control.
    /// - An etcd with further arguments, such as the one that `etcd_model` asks for a lease of 1 s.
    /// - A restart, at which etcd extends each lease by the election timeout.
    fn starts_quickly(&self) -> bool {
        cfg!(debug_assertions)
            && self.members.len() == 1
            && self.arguments.is_empty()
            && !self.data_directory(0).exists()
    }

    /// Returns the data directory of a member.
    pub fn data_directory(&self, index: usize) -> PathBuf {
        self.directory.join(format!("{}.data", self.members[index].name))
    }

    /// Kills all members, deletes their data, and starts them again.
    pub async fn erase(&mut self) {
        for index in 0..self.members.len() {
            self.kill_member(index);
            std::fs::remove_dir_all(self.data_directory(index)).expect("the member has data");
        }
        (0..self.members.len()).for_each(|index| self.start_member(index));
        self.ready().await;
    }

    /// Copies the data of all members as a snapshot of their disks would, for [`Etcd::roll_back`]. The members must be running.
    pub fn back_up(&self) {
        (0..self.members.len()).for_each(|index| self.pause_member(index));
        for data in (0..self.members.len()).map(|index| self.data_directory(index)) {
            copy_directory(&data, &data.with_extension("backup"));
        }
        (0..self.members.len()).for_each(|index| self.resume_member(index));
    }

    /// Kills all members, and starts them again with the data of the last [`Etcd::back_up`].
    pub async fn roll_back(&mut self) {
        (0..self.members.len()).for_each(|index| self.kill_member(index));
        for index in 0..self.members.len() {
            let data = self.data_directory(index);
            copy_directory(&data.with_extension("backup"), &data);
            self.start_member(index);
        }
        self.ready().await;
    }

    /// Kills a member; its data stays.
    pub fn kill_member(&mut self, index: usize) {
        if let Some(process) = self.members[index].process.take() {
            process.kill();
        }
    }

    /// Asks a member to end, as whoever restarts it does, and waits for that; its data stays.
    pub async fn terminate_member(&mut self, index: usize) {
        if let Some(mut process) = self.members[index].process.take() {
            process.signal(Signal::TERM);
            process.ended(READY).await;
        }
    }

    /// Stops a member in its tracks: its connections stay open and nobody answers.
    pub fn pause_member(&self, index: usize) {
        self.signal(index, Signal::STOP);
    }

    /// Lets a paused member go on.
    pub fn resume_member(&self, index: usize) {
        self.signal(index, Signal::CONT);
    }

    fn signal(&self, index: usize, signal: Signal) {
        self.process(index).signal(signal);
    }
}

/// Replaces the directory `to` with a copy of `from`.
fn copy_directory(from: &Path, to: &Path) {
    if to.exists() {
        std::fs::remove_dir_all(to).expect("the directory can be removed");
    }
    let copied = std::process::Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status();
    assert!(copied.is_ok_and(|status| status.success()), "cannot copy {}", from.display());
}
