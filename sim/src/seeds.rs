//! Runs batches of seeds in parallel. Each seed gets its own process, so that its run does not depend on earlier runs.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Real time after which a run counts as hung. A run normally takes seconds, even in a debug build.
const REAL_TIME_LIMIT: Duration = Duration::from_secs(300);

/// The options that all runs of a batch share.
#[derive(Clone, Debug)]
pub struct Runs {
    /// The simulator's program.
    pub program: PathBuf,
    /// Number of runs at the same time.
    pub jobs: usize,
    /// Command-line arguments of each run, besides its seed.
    pub arguments: Vec<String>,
}

/// A finished run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ended {
    /// The run's seed.
    pub seed: u64,
    /// The outcome as a line of JSON, or the reason that there is none: the process crashed or timed out.
    pub line: Result<String, String>,
}

/// A run in progress. Dropping it kills the process.
struct Running {
    seed: u64,
    child: Child,
    began: Instant,
}

impl Runs {
    /// Runs the seeds, and passes each result to `each`, until `each` returns false.
    ///
    /// Results arrive in the order of their seeds, so what `each` sees does not depend on the number of jobs or their speed.
    ///
    /// # Errors
    /// A process could not be started.
    // This thread supervises real processes, so it uses real time.
    #[allow(clippy::disallowed_methods)]
    pub fn make(&self, seeds: Range<u64>, mut each: impl FnMut(Ended) -> bool) -> Result<(), String> {
        let (mut unstarted, mut running, mut finished) = (seeds.clone(), Vec::new(), BTreeMap::new());
        for seed in seeds {
            let line = loop {
                if let Some(line) = finished.remove(&seed) {
                    break line;
                }
                for seed in unstarted.by_ref().take(self.jobs.max(1) - running.len()) {
                    running.push(Running { seed, child: self.start(seed)?, began: Instant::now() });
                }
                std::thread::sleep(Duration::from_millis(2));
                running.retain_mut(|run| run.poll().map(|line| finished.insert(run.seed, line)).is_none());
            };
            if !each(Ended { seed, line }) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the shell command that repeats the run of `seed`.
    pub fn repeat_command(&self, seed: u64) -> String {
        format!("make sim SEED={seed} ARGS=\"{}\"", self.arguments.join(" "))
    }

    fn command(&self, seed: u64) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["--seed", &seed.to_string()]).args(&self.arguments);
        command
    }

    fn start(&self, seed: u64) -> Result<Child, String> {
        self.command(seed).arg("--json").stdout(Stdio::piped()).spawn().map_err(|error| error.to_string())
    }

    /// Runs a failed seed again, saves the end of its log, and returns the file's path.
    ///
    /// # Errors
    /// The process could not be started, or the file could not be written.
    pub fn keep(&self, seed: u64) -> Result<PathBuf, String> {
        let output = self.command(seed).output().map_err(|error| error.to_string())?;
        let directory = target().join("sim");
        let path = directory.join(format!("seed-{seed}.txt"));
        let written = std::fs::create_dir_all(&directory).and_then(|()| std::fs::write(&path, output.stdout));
        written.map(|()| path).map_err(|error| error.to_string())
    }
}

impl Running {
    /// Returns the value for [`Ended::line`], or `None` while the run goes on.
    fn poll(&mut self) -> Option<Result<String, String>> {
        match self.child.try_wait() {
            Ok(None) if self.began.elapsed() <= REAL_TIME_LIMIT => None,
            Ok(None) => Some(Err(format!("the run timed out after {REAL_TIME_LIMIT:?}"))),
            Ok(Some(status)) if status.success() => Some(self.last_line()),
            Ok(Some(status)) => Some(Err(format!("the run crashed ({status})"))),
            Err(error) => Some(Err(error.to_string())),
        }
    }

    fn last_line(&mut self) -> Result<String, String> {
        let mut output = String::new();
        if let Some(stdout) = &mut self.child.stdout {
            stdout.read_to_string(&mut output).map_err(|error| error.to_string())?;
        }
        output.lines().last().map(str::to_owned).ok_or_else(|| "the run printed no outcome".to_owned())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both calls do nothing if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the target directory that this program was built into.
pub fn target() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    program.ancestors().nth(2).map_or_else(|| PathBuf::from("target"), Path::to_owned)
}

/// Prints one figure per line, and writes them to `figures/NAME.json` in the target directory.
pub fn figures(name: &str, figures: &[(&str, u64, &str)]) {
    for (figure, value, unit) in figures {
        println!("figure {figure} {value} {unit}");
    }
    let values: serde_json::Map<String, serde_json::Value> =
        figures.iter().map(|(figure, value, _)| ((*figure).to_owned(), (*value).into())).collect();
    let directory = target().join("figures");
    let text = serde_json::to_string_pretty(&values).map_err(std::io::Error::other);
    let made = std::fs::create_dir_all(&directory);
    let written =
        made.and(text).and_then(|text| std::fs::write(directory.join(format!("{name}.json")), text + "\n"));
    if let Err(error) = written {
        eprintln!("the figures are not written: {error}");
    }
}
