//! Subcommands that inspect a running playground, or inject faults into it, from a second terminal.
//!
//! A killed process is not restarted automatically, so the user has time to study the effects.

use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use comfy_table::{Table, presets};

use super::RegistryArgs;
use super::control::{self, Answer, Listing, Request};
use super::hints::{ClusterCommands, Hints};
use super::registry::{Registry, RunningPlayground};

/// Interval at which `logs --follow` polls the log file.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of polls without new output after which `logs --follow` checks that the playground is still
/// running.
const MAX_IDLE_POLLS: u32 = 5;

/// A subcommand that acts on a running playground.
#[derive(Subcommand)]
pub enum Command {
    /// List the processes with their states, addresses and log files
    #[command(after_help = "Example:\n  metasrv playground ls")]
    Ls(PlaygroundSelector),
    /// Print the export command that points metactl and datanode at the playground
    ///
    /// To apply it to the current shell, run: eval "$(metasrv playground env)"
    #[command(after_help = "Example:\n  metasrv playground env")]
    Env(PlaygroundSelector),
    /// Kill a process with SIGKILL. It stays down until you start it again
    #[command(after_help = "Example:\n  metasrv playground kill leader")]
    Kill(ProcessSelector),
    /// Restart a process that was killed or has exited
    #[command(after_help = "Example:\n  metasrv playground start d1")]
    Start(ProcessSelector),
    /// Pause a process with SIGSTOP, so that it hangs with its connections open
    #[command(after_help = "Example:\n  metasrv playground pause d1")]
    Pause(ProcessSelector),
    /// Resume a paused process
    #[command(after_help = "Example:\n  metasrv playground resume d1")]
    Resume(ProcessSelector),
    /// Add a datanode. The leader moves regions to it within seconds
    #[command(after_help = "Example:\n  metasrv playground add")]
    Add(PlaygroundSelector),
    /// Print the log of a process
    #[command(after_help = "Example:\n  metasrv playground logs leader --follow")]
    Logs(LogsArguments),
}

/// Options that select one of the running playgrounds.
#[derive(Args)]
pub struct PlaygroundSelector {
    #[command(flatten)]
    place: RegistryArgs,
    /// Process id of the playground, if several are running [default: the newest]
    #[arg(long, value_name = "PID")]
    playground: Option<u32>,
}

/// Arguments that select one process of a playground by name.
#[derive(Args)]
pub struct ProcessSelector {
    /// The process: etcd, leader, a replica such as m1, or a datanode such as d1
    name: String,
    #[command(flatten)]
    which: PlaygroundSelector,
}

/// Arguments of `playground logs`.
#[derive(Args)]
pub struct LogsArguments {
    #[command(flatten)]
    named: ProcessSelector,
    /// Keep printing new output until the playground exits
    #[arg(long, short)]
    follow: bool,
}

/// Runs the subcommand. Returns exit code 0 on success, or prints the error to stderr and returns 1.
pub async fn run(command: Command) -> ExitCode {
    let done = match command {
        Command::Ls(which) => list(&which).await,
        Command::Env(which) => print_export(&which).await,
        Command::Kill(ProcessSelector { name, which }) => send_action(&which, Request::Kill { name }).await,
        Command::Start(ProcessSelector { name, which }) => send_action(&which, Request::Start { name }).await,
        Command::Pause(ProcessSelector { name, which }) => send_action(&which, Request::Pause { name }).await,
        Command::Resume(ProcessSelector { name, which }) => {
            send_action(&which, Request::Resume { name }).await
        }
        Command::Add(which) => send_action(&which, Request::Add).await,
        Command::Logs(logs) => print_log(&logs).await,
    };
    match done {
        Ok(()) | Err(CommandError::ReaderGone) => ExitCode::SUCCESS,
        Err(CommandError::Failed(error)) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Reason why a subcommand stopped early.
enum CommandError {
    /// The reader of stdout, such as `head`, closed the pipe. This counts as success.
    ReaderGone,
    /// The subcommand failed with this error message.
    Failed(String),
}

impl From<String> for CommandError {
    fn from(error: String) -> CommandError {
        CommandError::Failed(error)
    }
}

async fn list(which: &PlaygroundSelector) -> Result<(), CommandError> {
    let found = select_playground(which).await?;
    let listing = fetch_listing(&found).await?;
    print(&table(&listing, &Hints::new(which.place.dir.as_deref())))
}

async fn print_export(which: &PlaygroundSelector) -> Result<(), CommandError> {
    let listing = fetch_listing(&select_playground(which).await?).await?;
    let hints = Hints::new(which.place.dir.as_deref());
    print(&hints.for_cluster(&listing.metasrv, listing.certificates.as_deref()).export)
}

async fn send_action(which: &PlaygroundSelector, request: Request) -> Result<(), CommandError> {
    let found = select_playground(which).await?;
    match control::send_request(&found.socket, &request).await? {
        Answer::Done(text) => print(&text),
        Answer::Refused(why) => Err(CommandError::Failed(why)),
        Answer::List(_) => Err(CommandError::Failed("the playground sent an unexpected response".to_owned())),
    }
}

/// Fetches the list of processes from a running playground.
pub async fn fetch_listing(found: &RunningPlayground) -> Result<Listing, String> {
    match control::send_request(&found.socket, &Request::List).await? {
        Answer::List(listing) => Ok(listing),
        Answer::Refused(why) | Answer::Done(why) => Err(why),
    }
}

/// Returns the playground selected by `--playground`, or else the newest one.
async fn select_playground(which: &PlaygroundSelector) -> Result<RunningPlayground, String> {
    let running = Registry::new(which.place.dir.as_deref())?.running().await?;
    let pids: Vec<String> = running.iter().map(|found| found.pid.to_string()).collect();
    let Some(newest) = running.first() else {
        let start = Hints::new(which.place.dir.as_deref()).playground();
        return Err(format!("no playground is running. Start one in another terminal: {start}"));
    };
    match which.playground {
        Some(pid) => running.iter().find(|found| found.pid == pid).cloned().ok_or_else(|| {
            format!("no playground has process id {pid}. Running playgrounds: {}", pids.join(", "))
        }),
        None => {
            if running.len() > 1 {
                let all = pids.join(", ");
                eprintln!(
                    "note: playgrounds {all} are running; using the newest, {}. Choose another with --playground",
                    newest.pid
                );
            }
            Ok(newest.clone())
        }
    }
}

fn table(listing: &Listing, hints: &Hints) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(["NAME", "PROGRAM", "PID", "STATE", "GRPC", "HTTP", "LOG"]);
    for process in &listing.processes {
        table.add_row([
            process.name.clone(),
            process.what.clone(),
            process.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string()),
            process.state.clone(),
            process.grpc.clone(),
            process.http.clone().unwrap_or_else(|| "-".to_owned()),
            process.log.display().to_string(),
        ]);
    }
    let leader = match &listing.leader {
        Some(name) => format!("{name} leads."),
        None => "There is no leader.".to_owned(),
    };
    let ClusterCommands { export, metactl, .. } =
        hints.for_cluster(&listing.metasrv, listing.certificates.as_deref());
    format!(
        "{}\n\n{leader}\n\nTo point metactl and datanode at this playground:\n{export}\n\n\
         To check its health:\n{metactl} status",
        table.trim_fmt()
    )
}

async fn print_log(logs: &LogsArguments) -> Result<(), CommandError> {
    let found = select_playground(&logs.named.which).await?;
    let listing = fetch_listing(&found).await?;
    let process = listing.find(&logs.named.name)?;
    let mut offset = print_from(&process.log, 0)?;
    let mut quiet = 0;
    while logs.follow && quiet < MAX_IDLE_POLLS {
        tokio::time::sleep(LOG_POLL_INTERVAL).await;
        let now = match print_from(&process.log, offset) {
            // The log file is removed when the playground exits.
            Err(CommandError::Failed(_)) => break,
            printed => printed?,
        };
        quiet = if now == offset { quiet + 1 } else { 0 };
        offset = now;
        if quiet == MAX_IDLE_POLLS && control::send_request(&found.socket, &Request::List).await.is_ok() {
            quiet = 0;
        }
    }
    Ok(())
}

/// Prints a log file from `offset` to its end. Returns the end offset.
fn print_from(log: &Path, offset: u64) -> Result<u64, CommandError> {
    let cannot = |error: std::io::Error| format!("cannot read {}: {error}", log.display());
    let mut file = match std::fs::File::open(log) {
        // A process that has not started yet has no log file.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && offset == 0 => return Ok(0),
        opened => opened.map_err(cannot)?,
    };
    let mut at = file.seek(SeekFrom::Start(offset)).map_err(cannot)?;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = file.read(&mut buffer).map_err(cannot)?;
        if read == 0 {
            return Ok(at);
        }
        write(&buffer[..read])?;
        at += u64::try_from(read).unwrap_or_default();
    }
}

fn print(text: &str) -> Result<(), CommandError> {
    write(format!("{text}\n").as_bytes())
}

fn write(bytes: &[u8]) -> Result<(), CommandError> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| match error.kind() {
        std::io::ErrorKind::BrokenPipe => CommandError::ReaderGone,
        _ => CommandError::Failed(format!("cannot write to stdout: {error}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::ListedProcess;

    #[test]
    fn the_list_has_a_line_for_each_process_and_the_line_to_type() {
        let listed = |name: &str, pid: Option<u32>, state: &str, http: Option<&str>| ListedProcess {
            name: name.to_owned(),
            what: "metasrv".to_owned(),
            pid,
            state: state.to_owned(),
            grpc: "127.0.0.1:61000".to_owned(),
            http: http.map(str::to_owned),
            log: "/data/m1.log".into(),
        };
        let listing = Listing {
            pid: 7,
            metasrv: vec!["127.0.0.1:61000".to_owned(), "127.0.0.1:61001".to_owned()],
            leader: Some("m1".to_owned()),
            certificates: None,
            processes: vec![
                listed("m1", Some(17), "up", Some("127.0.0.1:61009")),
                listed("m2", None, "killed", None),
            ],
        };
        let text = table(&listing, &Hints::new(None));
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["NAME", "PROGRAM", "PID", "STATE", "GRPC", "HTTP", "LOG"]);
        assert_eq!(
            lines[1],
            ["m1", "metasrv", "17", "up", "127.0.0.1:61000", "127.0.0.1:61009", "/data/m1.log"]
        );
        assert_eq!(lines[2], ["m2", "metasrv", "-", "killed", "127.0.0.1:61000", "-", "/data/m1.log"]);
        assert!(text.contains("m1 leads."), "{text}");
        let last = text.lines().last().unwrap();
        assert!(last.contains("metactl --metasrv 127.0.0.1:61000,127.0.0.1:61001 "), "{last}");
    }
}
