//! Sidecars that run the application `sidecar/app.py`, and the calls that it has logged.

pub mod crowd;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_core::time::BootTime;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::binaries::Programs;
use crate::place::Place;
use crate::ports::free_port;
use crate::process::Process;
use crate::shard::database::Database;
use crate::wait::now;

/// The keyspace of the application.
pub const KEYSPACE: &str = "jobs";

/// The SQL recipe of the manual.
pub const RECIPE: &str = include_str!("../../examples/sidecar/fencing.sql");

/// Returns the time on the application's clock, in seconds.
pub fn seconds() -> f64 {
    now().since(BootTime::ZERO).as_secs_f64()
}

/// Returns a free address for `--public-addr`, and the flag with it.
pub fn public_addr() -> (String, String) {
    let addr = format!("127.0.0.1:{}", free_port());
    (addr.clone(), format!("--public-addr {addr}"))
}

/// Returns whether a process exists and is no zombie.
pub fn is_running(pid: u64) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

/// One entry of the application's log.
#[derive(Clone, Debug)]
pub struct Call {
    /// The hook's name, `request`, or an event such as `terminate` or `wrote`.
    pub hook: String,
    /// Id of the application's process.
    pub pid: u64,
    /// The hook's request, or the path of a client's request.
    pub body: Value,
    /// The start, in [`seconds`].
    pub began: f64,
    /// The last time at which the call was running.
    pub ran_until: f64,
    /// Whether the handler has returned.
    pub has_ended: bool,
}

impl Call {
    /// Returns the region of a hook's call.
    pub fn region(&self) -> u64 {
        self.body["region"].as_u64().unwrap_or(0)
    }

    /// Returns the epoch of a hook's call.
    pub fn epoch(&self) -> u64 {
        self.body["epoch"].as_u64().unwrap_or(0)
    }

    /// Returns whether the ranges of two hooks' calls have a key in common.
    pub fn shares_keys(&self, other: &Call) -> bool {
        let starts_before_end =
            |a: &Call, b: &Call| b.body["end"] == "" || a.body["start"].as_str() < b.body["end"].as_str();
        starts_before_end(self, other) && starts_before_end(other, self)
    }
}

/// Returns the work calls that were running after a work call of a higher epoch had begun for one of their keys.
pub fn late_work(work: &[Call]) -> Vec<&Call> {
    let mut first: BTreeMap<(u64, u64), &Call> = BTreeMap::new();
    work.iter().for_each(|call| _ = first.entry((call.region(), call.epoch())).or_insert(call));
    let is_late = |call: &&Call| {
        first
            .values()
            .any(|next| next.epoch() > call.epoch() && next.began < call.ran_until && next.shares_keys(call))
    };
    work.iter().filter(is_late).collect()
}

/// A running sidecar.
pub struct Sidecar {
    /// The sidecar's process. The application writes to its log too.
    pub process: Process,
    /// The address of the sidecar's port.
    pub addr: String,
    /// The sidecar's node id, or 0 until it has joined the cluster.
    pub id: u64,
    /// Id of the application's process. 0 until the sidecar has joined, and with `--while-owner`.
    pub app: u64,
}

impl Sidecar {
    /// Waits until the sidecar has joined the cluster.
    pub async fn joined(mut self) -> Sidecar {
        let log = self.process.wait_for_log("the sidecar has joined").await;
        let field = |name: &str| {
            log.split_once(name).and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok())
        };
        (self.id, self.app) = (field(" node_id=").expect("a node id"), field(" pid=").unwrap_or(0));
        self
    }

    /// Sends a signal to the application.
    pub fn signal_app(&self, signal: Signal) {
        let pid = i32::try_from(self.app).ok().and_then(Pid::from_raw).expect("the sidecar has joined");
        kill_process(pid, signal).expect("the application runs");
    }
}

/// The files that the applications of one test share.
pub struct Apps {
    directory: PathBuf,
    /// The flags of all sidecars.
    flags: String,
    started: usize,
    /// The version of the next sidecar that is started.
    pub programs: Programs,
    /// The limit of file descriptors of the next sidecar that is started.
    pub descriptors: Option<u32>,
    /// The address and network namespace of the next sidecar that is started.
    pub place: Place,
}

impl Apps {
    /// Creates the files below `directory`. Each sidecar gets the words of `flags`.
    pub fn new(directory: &Path, flags: &str) -> Apps {
        let apps = Apps {
            directory: directory.join("apps"),
            flags: flags.to_owned(),
            started: 0,
            programs: Programs::default(),
            descriptors: None,
            place: Place::here(),
        };
        std::fs::create_dir_all(&apps.directory).expect("a directory");
        apps.write("app.py", include_str!("sidecar/app.py"));
        apps.write("fencing.sql", RECIPE);
        apps.set(serde_json::json!({}));
        apps
    }

    /// Replaces one of the application's files atomically.
    pub fn write(&self, name: &str, text: &str) {
        let new = self.directory.join("new");
        std::fs::write(&new, text)
            .and_then(|()| std::fs::rename(new, self.directory.join(name)))
            .expect("a file");
    }

    /// Replaces the behaviour of all applications.
    pub fn set(&self, knobs: Value) {
        self.write("knobs.json", &knobs.to_string());
    }

    /// Starts a sidecar with further flags, for any command.
    pub fn spawn_command(&mut self, flags: &str, command: &[&str]) -> Sidecar {
        self.started += 1;
        let addr = format!("{}:{}", self.place.host, free_port());
        let line = format!("sidecar --addr {addr} {} {flags} --", self.flags);
        let (limit, program) =
            (self.descriptors.map(|it| format!("--nofile={it}")), self.programs.path("datanode"));
        let launcher = limit.iter().flat_map(|limit| [limit, program.to_str().expect("a path in UTF-8")]);
        let arguments = launcher.chain(line.split_whitespace()).chain(command.iter().copied());
        let process = Process::start_in(
            self.place.namespace.as_deref(),
            &format!("sidecar-{}", self.started),
            if limit.is_some() { Path::new("prlimit") } else { &program },
            arguments,
            &self.directory,
        );
        Sidecar { process, addr, id: 0, app: 0 }
    }

    /// Starts a sidecar of [`KEYSPACE`] with further flags, for `app.py`.
    pub fn spawn(&mut self, flags: &str) -> Sidecar {
        self.spawn_command(&format!("--keyspace {KEYSPACE} {flags}"), &["python3", "app.py"])
    }

    /// Like [`Apps::spawn`], and waits until the sidecar has joined.
    pub async fn start(&mut self, flags: &str) -> Sidecar {
        self.spawn(flags).joined().await
    }

    /// Returns the file to which the applications append their calls.
    pub fn log_file(&self) -> PathBuf {
        self.directory.join("calls.jsonl")
    }

    /// Returns the calls of one hook, in the order of their starts.
    pub fn calls(&self, hook: &str) -> Vec<Call> {
        let text = std::fs::read_to_string(self.log_file()).unwrap_or_default();
        let mut calls: BTreeMap<(u64, u64), Call> = BTreeMap::new();
        let wanted = format!(r#""hook": "{hook}""#);
        // The last line may be incomplete.
        let lines = text.lines().filter(|line| line.contains(&wanted) || !line.contains(r#""hook""#));
        for mut line in lines.filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
            let key @ (pid, _) =
                (line["pid"].as_u64().expect("a pid"), line["serial"].as_u64().expect("a serial"));
            let at = line["at"].as_f64().expect("a time");
            if line["hook"] == hook {
                let (hook, body) = (hook.to_owned(), line["body"].take());
                calls.insert(key, Call { hook, pid, body, began: at, ran_until: at, has_ended: false });
            } else if let Some(call) = calls.get_mut(&key) {
                (call.ran_until, call.has_ended) = (at, line["has_ended"] == true);
            }
        }
        let mut calls: Vec<Call> = calls.into_values().collect();
        calls.sort_by(|a, b| a.began.total_cmp(&b.began));
        calls
    }

    /// Waits up to `limit` for a call of a hook that meets a condition, and returns the first.
    ///
    /// # Errors
    /// There was none in time.
    pub async fn call(
        &self,
        hook: &str,
        limit: Duration,
        is_it: impl Fn(&Call) -> bool,
    ) -> Result<Call, String> {
        let began = now();
        loop {
            let calls = self.calls(hook);
            if let Some(call) = calls.iter().find(|call| is_it(call)) {
                return Ok(call.clone());
            }
            if now().since(began) > limit {
                return Err(format!(
                    "no such call of {hook} within {limit:?}; the last is {:?}",
                    calls.last()
                ));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Creates the table of [`RECIPE`].
    pub async fn create_table(database: &Database) {
        let (_, table) = RECIPE.split_once("\nCREATE").expect("the recipe has a table");
        database.execute(&format!("CREATE{}", table.split(';').next().unwrap_or_default())).await;
    }

    /// Returns the number of acknowledged increments that another one has repeated, or that the database lacks. Also
    /// returns the number of all.
    pub async fn lost_writes(&self, database: &Database) -> (usize, usize) {
        let mut values: BTreeMap<String, Vec<i64>> = BTreeMap::new();
        for Call { body, .. } in self.calls("wrote") {
            values
                .entry(body["key"].as_str().expect("a key").to_owned())
                .or_default()
                .extend(body["value"].as_i64());
        }
        let mut lost = 0;
        for (key, values) in &values {
            let stored = database.number(&format!("SELECT value FROM items WHERE key = '{key}'")).await;
            lost +=
                values.len() - values.iter().filter(|value| **value <= stored).collect::<BTreeSet<_>>().len();
        }
        (lost, values.values().map(Vec::len).sum())
    }
}
