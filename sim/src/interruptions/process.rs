//! Runs one case in this process, and prints its outcome.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tracing::{Dispatch, Level};

use super::Storage;
use super::case::Case;
use super::cluster::Cluster;
use super::scenario;
use crate::trace::{Lines, Trace};
use crate::{entropy, run};

/// Real time after which a case counts as deadlocked. A case normally takes well under a second.
const REAL_TIME_LIMIT: Duration = Duration::from_secs(120);

/// A memory file system, on which syncs cost nothing.
const TMPFS: &str = "/dev/shm";

/// The beginning of the failure of a case that crashed or timed out.
pub(super) const NO_OUTCOME: &str = "the case has no outcome";

/// The result of a case. A child process prints it as its last line.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Outcome {
    /// The first violation.
    pub failure: Option<String>,
    /// The storage operations of the change, up to the interrupted one.
    pub operations: Vec<String>,
    /// A hash of every byte on the network and every log line.
    pub hash: u64,
}

/// Runs a case in a new temporary directory, which becomes the working directory. With `echo`, prints the trace.
pub(super) fn run_case(storage: Arc<dyn Storage>, case: Case, echo: bool) -> std::io::Result<Outcome> {
    let directory = tempfile::tempdir_in(Path::new(TMPFS)).or_else(|_| tempfile::tempdir())?;
    std::env::set_current_dir(directory.path())?;
    run::note_panics();
    let (sender, outcome) = sync_channel(1);
    std::thread::Builder::new().name("simulation".to_owned()).spawn(move || {
        entropy::begin(1);
        let trace = Trace::new(1, echo);
        let logs = Dispatch::new(Lines::new(trace.clone(), Level::INFO));
        tracing::dispatcher::with_default(&logs, || {
            let mut cluster = Cluster::start(storage, trace.clone());
            let result = match &mut cluster {
                Ok(cluster) => scenario::run(cluster, case),
                Err(error) => Err(error.clone()),
            };
            let operations = result.iter().flatten().map(|it| format!("{}: {}", it.host, it.name)).collect();
            // The receiver is gone only after the time limit.
            let _ = sender.send(Outcome { operations, failure: result.err(), hash: trace.hash() });
            // The process is about to exit. Shutting the cluster down would only add log lines after the outcome.
            std::mem::forget(cluster);
        });
    })?;
    let failed = |error| Outcome { failure: Some(format!("{NO_OUTCOME}: {error}")), ..Outcome::default() };
    Ok(outcome.recv_timeout(REAL_TIME_LIMIT).unwrap_or_else(failed))
}
