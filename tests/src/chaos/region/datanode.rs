//! A datanode as a process in a network namespace of its own, with or without a supervisor.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;

use crate::binaries::binary;
use crate::place::Place;
use crate::ports::free_port;
use crate::process::Process;

/// Its port and its data stay the same when it is started again.
pub struct Datanode {
    /// Its id.
    pub id: u64,
    /// Where it runs.
    pub place: Place,
    port: u16,
    arguments: Vec<String>,
    /// Further environment variables of its process.
    pub environment: Vec<(String, String)>,
    intervals: PathBuf,
    supervised: bool,
    process: Option<Process>,
}

impl Datanode {
    /// A datanode at this place that is not started yet; its own files are in `directory`, the regions in `shared`.
    pub fn new(
        id: u64,
        place: Place,
        supervised: bool,
        metasrv: &[String],
        directory: &Path,
        shared: &Path,
    ) -> Datanode {
        let storage = vec!["--shared".to_owned(), shared.display().to_string()];
        let mut datanode =
            Datanode { supervised, ..Datanode::on_storage(id, place, metasrv, directory, storage) };
        datanode.arguments.extend(["--write-intervals".to_owned(), datanode.intervals.display().to_string()]);
        if supervised {
            datanode.arguments.push("--supervised".to_owned());
        }
        datanode
    }

    /// Returns an unsupervised datanode that is not started yet. `storage` has the arguments that select its storage.
    pub fn on_storage(
        id: u64,
        place: Place,
        metasrv: &[String],
        directory: &Path,
        storage: Vec<String>,
    ) -> Datanode {
        let port = free_port();
        let intervals = directory.join(format!("datanode-{id}.intervals"));
        let data = directory.join(format!("datanode-{id}.data"));
        let arguments: Vec<String> = [
            ("--node-id", id.to_string()),
            ("--metasrv", metasrv.join(",")),
            ("--grpc-addr", format!("{}:{port}", place.host)),
            ("--host", format!("host-{id}")),
            ("--data", data.display().to_string()),
        ]
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value])
        .chain(storage)
        .collect();
        Datanode {
            id,
            place,
            port,
            arguments,
            environment: Vec::new(),
            intervals,
            supervised: false,
            process: None,
        }
    }

    /// Its gRPC address.
    pub fn addr(&self) -> String {
        format!("{}:{}", self.place.host, self.port)
    }

    /// Where it notes what it wrote.
    pub fn intervals(&self) -> &Path {
        &self.intervals
    }

    /// Whether it was started and not killed since.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the process has exited without being killed.
    pub fn has_exited(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| !process.is_running())
    }

    /// Starts its process, again or for the first time.
    pub fn start(&mut self, directory: &Path) {
        let name = format!("datanode-{}", self.id);
        let namespace = self.place.namespace.as_deref();
        let arguments = std::iter::once("run".to_owned()).chain(self.arguments.iter().cloned());
        self.process = Some(Process::start_with(
            namespace,
            &self.environment,
            &name,
            &binary("datanode"),
            arguments,
            directory,
        ));
    }

    /// Kills it as a power failure would, its supervisor included.
    pub fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }

    /// Stops it in its tracks: its connections stay open and nobody answers.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets it go on where it stood.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Asks it to end in good order.
    pub fn ask_to_end(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends a signal to the process, if it was started.
    pub fn signal(&self, signal: Signal) {
        if let Some(process) = &self.process {
            process.signal(signal);
        }
    }

    /// Waits until it has ended by itself.
    pub async fn ended(&mut self, limit: Duration) {
        if let Some(mut process) = self.process.take() {
            process.ended(limit).await;
        }
    }

    /// Kills the worker, and leaves its supervisor.
    ///
    /// # Errors
    /// There is no worker now.
    pub fn kill_worker(&self) -> Result<(), String> {
        let process = self.process.as_ref().filter(|_| self.supervised);
        process.ok_or_else(|| format!("datanode {} has no supervisor now", self.id))?.kill_child()
    }
}
