//! Starts, signals, monitors and stops one child process of the playground.
//!
//! Each child has its own process group, so Ctrl-C reaches only the playground, which then stops its children
//! in order. If the playground itself is killed, the kernel kills the children (see [`command`]).

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};
use tokio::process::Command;

/// Maximum time to wait for a signal to stop, resume or kill a process.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a process is polled after it was signalled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of bytes at the end of a log file that are searched for its last line.
const TAIL_BYTES: u64 = 4_096;
/// Maximum length, in characters, of a log line quoted in an event.
const MAX_LINE_CHARS: usize = 240;
/// Prefixes of environment variables that children do not inherit. These variables would configure the
/// children, but were set for another purpose.
const REMOVED_ENV_PREFIXES: [&str; 4] = ["METASRV_", "METACTL_", "DATANODE_", "ETCD_"];

/// The program that a child process runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ChildKind {
    /// The only member of the etcd cluster.
    Etcd,
    /// A metasrv replica.
    Metasrv,
    /// A reference datanode.
    Datanode,
}

impl ChildKind {
    /// Returns the display name of the program.
    pub fn name(self) -> &'static str {
        match self {
            ChildKind::Etcd => "etcd",
            ChildKind::Metasrv => "metasrv",
            ChildKind::Datanode => "datanode",
        }
    }
}

/// Run state of a child process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChildState {
    /// The process has not been started yet.
    Waiting,
    /// The process is running.
    Up,
    /// The process was stopped by SIGSTOP.
    Paused,
    /// The process was killed by SIGKILL.
    Killed,
    /// The process exited, or was terminated by a signal other than SIGKILL.
    Ended,
}

impl ChildState {
    /// Returns the display name of the state.
    pub fn name(&self) -> &'static str {
        match self {
            ChildState::Waiting => "waiting",
            ChildState::Up => "up",
            ChildState::Paused => "paused",
            ChildState::Killed => "killed",
            ChildState::Ended => "ended",
        }
    }
}

/// A change in the state of a child process since the previous poll.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChildChange {
    /// The process was stopped by SIGSTOP.
    Paused,
    /// The process continued after a pause.
    Resumed,
    /// The process terminated.
    Ended {
        /// Description of the exit status, phrased to follow the name of the process.
        how: String,
        /// The last non-empty line of the process's log.
        last_line: String,
    },
}

/// The command line and files used for every start of a child process.
#[derive(Clone, Debug)]
pub struct LaunchSpec {
    /// Path of the executable.
    pub program: PathBuf,
    /// Command-line arguments of the executable.
    pub arguments: Vec<String>,
    /// Working directory of the process.
    pub directory: PathBuf,
    /// File to which stdout and stderr are appended.
    pub log: PathBuf,
}

/// A child process of the playground, running or not. The process is killed on drop.
pub struct Child {
    /// Name of the process in the playground, such as `m1`.
    pub name: String,
    /// The program that the process runs.
    pub kind: ChildKind,
    /// Port on which the process serves gRPC.
    pub grpc_port: u16,
    /// Port on which the process serves HTTP, if any.
    pub http_port: Option<u16>,
    /// Command line, working directory and log file of the process.
    pub recipe: LaunchSpec,
    state: ChildState,
    process: Option<tokio::process::Child>,
}

impl Child {
    /// Creates a child without starting its process.
    pub fn new(
        name: String,
        kind: ChildKind,
        grpc_port: u16,
        http_port: Option<u16>,
        recipe: LaunchSpec,
    ) -> Child {
        Child { name, kind, grpc_port, http_port, recipe, state: ChildState::Waiting, process: None }
    }

    /// Returns the name of the process in prose: `etcd`, `m1` or `datanode 1`.
    pub fn label(&self) -> String {
        match self.kind {
            ChildKind::Etcd => "etcd".to_owned(),
            ChildKind::Metasrv => self.name.clone(),
            ChildKind::Datanode => format!("datanode {}", self.name.trim_start_matches('d')),
        }
    }

    /// Returns the state of the process as of the last poll.
    pub fn state(&self) -> &ChildState {
        &self.state
    }

    /// Returns the process id, or `None` if the process is not running.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().and_then(tokio::process::Child::id)
    }

    /// Returns whether the process exists. A paused process counts as alive.
    pub fn is_alive(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the gRPC address of the process.
    pub fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.grpc_port)
    }

    /// Starts or restarts the process, through the `metasrv` binary as a wrapper (see [`command`]). Must be
    /// called on the main thread.
    ///
    /// # Errors
    /// Fails if the process is already running, its log cannot be opened, or it cannot be spawned.
    pub fn start(&mut self, metasrv: &Path) -> Result<(), String> {
        if self.is_alive() {
            return Err(format!("{} is already running", self.label()));
        }
        let label = self.label();
        let failed = |error: std::io::Error| format!("cannot start {label}: {error}");
        let log =
            File::options().create(true).append(true).mode(0o600).open(&self.recipe.log).map_err(failed)?;
        let mut command = command(metasrv, &self.recipe.program, &self.recipe.arguments);
        command.current_dir(&self.recipe.directory);
        for (name, _) in std::env::vars_os() {
            if name
                .to_str()
                .is_some_and(|name| REMOVED_ENV_PREFIXES.iter().any(|foreign| name.starts_with(foreign)))
            {
                command.env_remove(name);
            }
        }
        command.stdin(Stdio::null()).stdout(log.try_clone().map_err(failed)?).stderr(log);
        command.process_group(0).kill_on_drop(true);
        self.process = Some(command.spawn().map_err(failed)?);
        self.state = ChildState::Up;
        Ok(())
    }

    /// Polls the process and returns its change of state, if any. The state comes from the kernel, because
    /// users can also pause or kill the process directly.
    pub fn poll_state(&mut self) -> Option<ChildChange> {
        let process = self.process.as_mut()?;
        if let Ok(Some(status)) = process.try_wait() {
            self.process = None;
            self.state = if status.signal() == Some(9) { ChildState::Killed } else { ChildState::Ended };
            return Some(ChildChange::Ended {
                how: describe_exit(status),
                last_line: last_line(&self.recipe.log),
            });
        }
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.id()?)).unwrap_or_default();
        let now = if is_stopped(&stat) { ChildState::Paused } else { ChildState::Up };
        let change = match (&self.state, &now) {
            (ChildState::Up, ChildState::Paused) => Some(ChildChange::Paused),
            (ChildState::Paused, ChildState::Up) => Some(ChildChange::Resumed),
            _ => None,
        };
        self.state = now;
        change
    }

    /// Kills the process and waits until it has exited.
    ///
    /// # Errors
    /// Fails if the process is not running or does not exit in time.
    pub async fn kill(&mut self) -> Result<(), String> {
        self.signal(Signal::KILL)?;
        self.wait_for_state(&ChildState::Killed).await
    }

    /// Pauses the process with SIGSTOP. The connections of the process stay open, but it stops responding.
    ///
    /// # Errors
    /// Fails if the process is not running or is already paused.
    pub async fn pause(&mut self) -> Result<(), String> {
        if self.state == ChildState::Paused {
            return Err(format!("{} is already paused", self.label()));
        }
        self.signal(Signal::STOP)?;
        self.wait_for_state(&ChildState::Paused).await
    }

    /// Resumes the paused process and waits until it runs.
    ///
    /// # Errors
    /// Fails if the process is not paused.
    pub async fn resume(&mut self) -> Result<(), String> {
        if self.is_alive() && self.state != ChildState::Paused {
            return Err(format!("{} is not paused", self.label()));
        }
        self.signal(Signal::CONT)?;
        self.wait_for_state(&ChildState::Up).await
    }

    /// Requests a graceful shutdown with SIGTERM. Sends SIGCONT first, because a paused process would not
    /// handle the signal.
    pub fn terminate(&self) {
        // An error means that the process has already exited.
        let _ = self.signal(Signal::CONT);
        let _ = self.signal(Signal::TERM);
    }

    /// Sends SIGINT. A process that receives both this and the SIGTERM of [`Child::terminate`] exits
    /// immediately.
    pub fn interrupt(&self) {
        // An error means that the process has already exited.
        let _ = self.signal(Signal::INT);
    }

    /// Resumes the process if it is paused, without waiting.
    pub fn unpause(&self) {
        // An error means that the process is not running, and so not paused.
        let _ = self.signal(Signal::CONT);
    }

    /// Sends SIGKILL without waiting. A later poll detects the exit.
    pub fn kill_now(&self) {
        // An error means that the process has already exited.
        let _ = self.signal(Signal::KILL);
    }

    /// Sends a signal to the process. The process id cannot have been reused: the kernel frees it only after
    /// this parent has reaped the child.
    fn signal(&self, signal: Signal) -> Result<(), String> {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| format!("{} is not running", self.label()))?;
        kill_process(pid, signal)
            .map_err(|error| format!("cannot send a signal to {}: {error}", self.label()))
    }

    async fn wait_for_state(&mut self, wanted: &ChildState) -> Result<(), String> {
        let looking = async {
            while self.state != *wanted {
                self.poll_state();
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let became = tokio::time::timeout(SIGNAL_TIMEOUT, looking).await;
        became.map_err(|_| {
            format!("{} is not {} after {} s", self.label(), wanted.name(), SIGNAL_TIMEOUT.as_secs())
        })
    }
}

/// Returns whether the contents of `/proc/PID/stat` show a stopped process. The state follows the program
/// name in parentheses, and that name may itself contain spaces and parentheses.
fn is_stopped(stat: &str) -> bool {
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'))
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(signal)) => format!("was terminated by signal {signal}"),
        (None, None) => "exited".to_owned(),
    }
}

/// Returns the last non-empty line of a log file, or an empty string if there is none.
pub fn last_line(log: &Path) -> String {
    let read = || {
        let mut file = File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok::<_, std::io::Error>(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    let line = text.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default();
    // The line is shown on a terminal, so remove control characters.
    line.trim().chars().filter(|character| !character.is_control()).take(MAX_LINE_CHARS).collect()
}

/// Name of the hidden subcommand through which every child process is started.
pub const TETHER_SUBCOMMAND: &str = "tethered";

/// Builds a command that runs `program` as a child that dies with the playground, even after `kill -9`.
/// `metasrv` is the path of the current executable.
///
/// The child starts as `metasrv playground tethered`. That wrapper sets its parent-death signal to SIGKILL,
/// checks that the parent is still alive, and then execs `program` under the same process id. This needs no
/// helper program, and leaves no window in which a child could be orphaned.
///
/// The parent-death signal is tied to the parent **thread**, not the process. Children must therefore be
/// started on the main thread, which is why the playground uses a single-threaded runtime.
pub fn command<A: AsRef<OsStr>>(metasrv: &Path, program: &Path, arguments: &[A]) -> Command {
    let mut command = Command::new(metasrv);
    command.args(["playground", TETHER_SUBCOMMAND, "--parent", &std::process::id().to_string(), "--"]);
    command.arg(program).args(arguments);
    command
}

/// Arguments of `metasrv playground tethered`.
#[derive(clap::Args)]
pub struct TetherArguments {
    /// Process id of the playground
    #[arg(long)]
    parent: i32,
    /// The program to run, followed by its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    command: Vec<OsString>,
}

/// Sets the parent-death signal of this process and execs the given program. Returns only on failure.
pub fn exec_tethered(tethered: &TetherArguments) -> ExitCode {
    let fail = |what: String| {
        eprintln!("error: {what}");
        ExitCode::FAILURE
    };
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return fail(format!("cannot set the parent-death signal: {error}"));
    }
    // If the parent exited before the parent-death signal was set, that signal will never be sent.
    if getppid().map(Pid::as_raw_nonzero).is_none_or(|parent| parent.get() != tethered.parent) {
        return fail("the playground exited while this process was starting".to_owned());
    }
    let Some((program, arguments)) = tethered.command.split_first() else {
        return fail("no program to run was given".to_owned());
    };
    let error = std::process::Command::new(program).args(arguments).exec();
    fail(format!("cannot start {}: {error}", Path::new(program).display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_word_for_stopped_is_understood_whatever_the_program_is_called() {
        assert!(is_stopped("17 (metasrv) T 1 17 17 0"));
        assert!(is_stopped("17 (a) S (b) T 1 17 17 0"));
        for running in ["17 (metasrv) S 1 17", "17 (T T) R 1 17", "17 (x) t 1 17", "", "17 ()"] {
            assert!(!is_stopped(running), "{running}");
        }
    }

    #[test]
    fn the_last_line_that_says_something_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("m1.log");
        assert_eq!(last_line(&log), "");
        std::fs::write(&log, "first\nerror: \u{1b}[31mcannot listen\n\n  \n").unwrap();
        assert_eq!(last_line(&log), "error: [31mcannot listen");
        std::fs::write(&log, format!("{}\nlast", "x".repeat(10_000))).unwrap();
        assert_eq!(last_line(&log), "last");
    }

    #[test]
    fn what_does_not_run_cannot_be_signalled_and_says_so() {
        let recipe = LaunchSpec {
            program: PathBuf::from("/bin/true"),
            arguments: Vec::new(),
            directory: PathBuf::from("/"),
            log: PathBuf::from("/dev/null"),
        };
        let child = Child::new("m1".to_owned(), ChildKind::Metasrv, 1, None, recipe);
        assert_eq!(child.signal(Signal::TERM).unwrap_err(), "m1 is not running");
        assert_eq!(child.pid(), None);
    }

    #[test]
    fn a_child_is_told_its_parent_and_what_to_become() {
        let command = command(Path::new("/bin/metasrv"), Path::new("/bin/etcd"), &["--name=e1"]);
        let parent = std::process::id().to_string();
        let said: Vec<_> = command.as_std().get_args().collect();
        assert_eq!(said, ["playground", "tethered", "--parent", &parent, "--", "/bin/etcd", "--name=e1"]);
    }

    #[test]
    fn a_child_whose_parent_is_gone_does_not_become_anything() {
        let tethered = TetherArguments { parent: i32::MAX, command: vec!["/bin/true".into()] };
        // The call sets a parent-death signal on the test's thread, which is cleared again below.
        assert_eq!(format!("{:?}", exec_tethered(&tethered)), format!("{:?}", ExitCode::FAILURE));
        set_parent_process_death_signal(None).unwrap();
    }
}
