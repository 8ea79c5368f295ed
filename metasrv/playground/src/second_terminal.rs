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
use super::registry::{Registry, RunningPlayground};
use super::screen::Hints;

/// Interval at which `logs --follow` polls the log file.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of polls without new output after which `logs --follow` checks that the playground is still
/// running.
const MAX_IDLE_POLLS: u32 = 5;

/// A subcommand that acts on a running playground.
#[derive(Subcommand)]
pub enum Command {
    /// List the processes: names, states, addresses, logs
    Ls(PlaygroundSelector),
    /// Kill a process with SIGKILL; it stays down until it is started again
    Kill(ProcessSelector),
    /// Start a process that was killed or has exited
    Start(ProcessSelector),
    /// Pause a process with SIGSTOP: its connections stay open, but it does not respond
    Pause(ProcessSelector),
    /// Resume a paused process
    Resume(ProcessSelector),
    /// Print the log of a process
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
    /// e1, m1, m2, …, d1, d2, …, or leader: the replica that currently leads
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
        Command::Kill(named) => send_action(&named, |name| Request::Kill { name }).await,
        Command::Start(named) => send_action(&named, |name| Request::Start { name }).await,
        Command::Pause(named) => send_action(&named, |name| Request::Pause { name }).await,
        Command::Resume(named) => send_action(&named, |name| Request::Resume { name }).await,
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

async fn send_action(
    named: &ProcessSelector,
    request: impl Fn(String) -> Request,
) -> Result<(), CommandError> {
    let found = select_playground(&named.which).await?;
    match control::send_request(&found.socket, &request(named.name.clone())).await? {
        Answer::Done(text) => print(&text),
        Answer::Refused(why) => Err(CommandError::Failed(why)),
        Answer::List(_) => Err(CommandError::Failed("the playground answered something else".to_owned())),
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
        return Err(format!("no playground runs; start one by: {start}"));
    };
    match which.playground {
        Some(pid) => running
            .iter()
            .find(|found| found.pid == pid)
            .cloned()
            .ok_or_else(|| format!("there is no playground {pid}; there are: {}", pids.join(", "))),
        None => {
            if running.len() > 1 {
                let all = pids.join(", ");
                eprintln!(
                    "note: playgrounds {all} run; this is {}, the newest; --playground PID chooses",
                    newest.pid
                );
            }
            Ok(newest.clone())
        }
    }
}

fn table(listing: &Listing, hints: &Hints) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["NAME", "WHAT", "PID", "STATE", "GRPC", "HTTP", "LOG"]);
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
        None => "Nobody leads at the moment.".to_owned(),
    };
    format!(
        "{}\n\n{leader} What metasrv itself says:\n{}",
        table.trim_fmt(),
        hints.metactl(&listing.metasrv, listing.certificates.as_deref())
    )
}

async fn print_log(logs: &LogsArguments) -> Result<(), CommandError> {
    let found = select_playground(&logs.named.which).await?;
    let listing = fetch_listing(&found).await?;
    let name = match (logs.named.name.as_str(), &listing.leader) {
        ("leader", Some(leader)) => leader,
        (name, _) => name,
    };
    let names: Vec<&str> = listing.processes.iter().map(|process| process.name.as_str()).collect();
    let process = listing.processes.iter().find(|process| process.name == name);
    let process =
        process.ok_or_else(|| format!("there is no {name} here; there are {}", names.join(", ")))?;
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
    let cannot = |error: std::io::Error| format!("{} cannot be read: {error}", log.display());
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
        assert_eq!(lines[0], ["NAME", "WHAT", "PID", "STATE", "GRPC", "HTTP", "LOG"]);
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
