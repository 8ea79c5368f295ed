//! A datanode of a cluster, as a process.

use std::path::Path;

use crate::binaries::Programs;
use crate::ports::free_port;
use crate::process::Process;

/// Its port and its data stay the same when it is started again.
pub struct Datanode {
    /// Its id.
    pub id: u64,
    /// Where its key-value service is.
    pub port: u16,
    /// Its process, while it runs.
    pub process: Option<Process>,
    /// What it is started from the next time.
    pub programs: Programs,
    /// Its regions are in its own data directory, and not in the one that all share.
    pub is_apart: bool,
    /// The variables that put its regions on a bucket. Empty: they are in a directory.
    pub bucket: Vec<(String, String)>,
}

impl Datanode {
    /// One that is not started yet.
    pub fn new(id: u64, programs: Programs) -> Datanode {
        Datanode { id, port: free_port(), process: None, programs, is_apart: false, bucket: Vec::new() }
    }

    /// Its gRPC address.
    pub fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Its running process. Panics where there is none.
    pub fn process(&self) -> &Process {
        self.process.as_ref().unwrap_or_else(|| panic!("datanode {} does not run", self.id))
    }

    /// Starts its process, again or for the first time. Its files are in this directory, the regions in one that all share.
    pub fn start(&mut self, metasrv: &[String], further: &[String], directory: &Path) {
        let name = format!("datanode-{}", self.id);
        let path = |file: &str| directory.join(file).display().to_string();
        let mut arguments = vec![
            "run".to_owned(),
            "--node-id".to_owned(),
            self.id.to_string(),
            "--metasrv".to_owned(),
            metasrv.join(","),
            "--grpc-addr".to_owned(),
            self.addr(),
            "--data".to_owned(),
            path(&name),
        ];
        if self.bucket.is_empty() {
            arguments.extend(["--write-intervals".to_owned(), path(&format!("{name}.intervals"))]);
        }
        if self.bucket.is_empty() && !self.is_apart {
            arguments.extend(["--shared".to_owned(), path("regions")]);
        }
        let arguments = arguments.iter().chain(further);
        self.process = Some(Process::start_with(
            None,
            &self.bucket,
            &name,
            &self.programs.path("datanode"),
            arguments,
            directory,
        ));
    }
}
