//! Runs `metactl` as an operator at a terminal does, and reads what stays on the screen.

use std::process::Stdio;
use std::time::Duration;

use metasrv_core::health_verdict::CauseCode;
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::wait::eventually;
use serde_json::Value;
use tokio::process::Command;

pub const LONG: Duration = Duration::from_secs(45);

const COLUMNS: usize = 80;

/// The rows of a screen of 24 that remain above the shell's prompt.
const ROWS: usize = 23;

/// Returns a builder for one replica with an embedded store and short leases.
pub fn quick() -> Builder {
    Cluster::builder().etcd(0).timing("2s", "2s", "200ms")
}

/// Starts a cluster with two regions on each of its datanodes.
pub async fn start(builder: Builder, datanodes: u32) -> Cluster {
    let cluster = builder.datanodes(datanodes as usize).start().await;
    cluster.connected(&Vec::from_iter(1..=u64::from(datanodes))).await;
    cluster.create_regions(2 * datanodes, None).await;
    recovers(&cluster).await;
    cluster
}

/// Starts a datanode with flags of its own.
pub fn start_datanode(
    cluster: &mut Cluster,
    mut datanode: metasrv_tests::datanode::Datanode,
    flags: &[&str],
) {
    let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
    datanode.start(&cluster.addrs(), &flags, cluster.directory());
    cluster.datanodes.push(datanode);
}

pub fn kill(cluster: &mut Cluster, id: u64) {
    cluster.datanode(id).process.take().unwrap().kill();
}

/// Runs a program with `metactl` on its path, and without a terminal.
async fn run(cluster: &Cluster, program: &str, arguments: &[&str]) -> Run {
    let path =
        format!("{}:{}", binary("metactl").parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    command.env("PATH", path).env("SHELL", "/bin/sh").env("NO_COLOR", "1");
    command.env("METACTL_METASRV", cluster.addrs().join(","));
    metactl::run(command).await
}

/// Runs a line in a shell. The line must succeed.
pub async fn shell(cluster: &Cluster, line: &str) -> Run {
    let done = run(cluster, "sh", &["-c", line]).await;
    assert_eq!(done.code, 0, "{line}: {done:?}");
    done
}

/// Waits until the cluster is healthy, and has no cause left.
pub async fn recovers(cluster: &Cluster) {
    eventually(LONG, "the cluster recovers", async || {
        let status = metactl::on(cluster, "status -o json").await;
        let is_well = |json: Value| json["verdict"] == "healthy" && json["cure"].is_null();
        if status.code == 0 && is_well(status.document()) { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

/// The lines that a command leaves on the terminal, from both stdout and stderr.
pub struct Screen {
    lines: Vec<String>,
    pub code: i32,
}

impl Screen {
    /// Runs a line on a terminal.
    pub async fn after(cluster: &Cluster, line: &str) -> Screen {
        let line = format!("stty cols {COLUMNS} rows 24; {line}");
        let done = run(cluster, "script", &["-qec", &line, "/dev/null"]).await;
        let mut rows = 0;
        let is_visible = |line: &&str| {
            rows += line.chars().count().div_ceil(COLUMNS).max(1);
            rows <= ROWS
        };
        let mut lines: Vec<String> =
            done.data.lines().rev().take_while(is_visible).map(str::to_owned).collect();
        lines.reverse();
        Screen { lines, code: done.code }
    }

    /// Returns whether the screen has each phrase, wherever its lines break.
    pub fn shows(&self, phrases: &[&str]) -> bool {
        let words: Vec<&str> = self.lines.iter().flat_map(|line| line.split_whitespace()).collect();
        phrases.iter().all(|phrase| words.join(" ").contains(phrase))
    }

    /// Returns the last line if it is a command.
    pub fn command(&self) -> Option<&str> {
        self.lines.last().map(|line| line.trim()).filter(|line| line.starts_with("metactl "))
    }

    /// Checks that the screen ends with this command, runs it as printed, and waits for recovery.
    pub async fn cures_with(&self, cluster: &Cluster, expected: &str) {
        assert_eq!(self.command(), Some(expected), "{self}");
        shell(cluster, self.command().unwrap()).await;
        recovers(cluster).await;
    }

    /// Checks that the screen offers no command, because a person must act or the fault ends by itself.
    #[track_caller]
    pub fn offers_no_command(&self) {
        assert_eq!(self.command(), None, "{self}");
    }

    /// Checks that the screen ends with the verdict, the causes and one cure, in this order.
    fn check_layout(&self, verdict: &str) {
        let labelled = self.lines.iter().rev().take_while(|line| !line.is_empty());
        let mut labels: Vec<&str> = labelled.filter_map(|line| line.split(' ').next()).collect();
        labels.retain(|label| {
            *label != "AFFECTED" && label.starts_with(|first: char| first.is_ascii_uppercase())
        });
        assert_eq!(labels, ["DO", "CAUSE", verdict], "{self}");
        let is_too_long = |line: &&String| line.chars().count() > COLUMNS && !line.contains("metactl ");
        assert_eq!(self.lines.iter().find(is_too_long), None, "{self}");
        assert!(!self.shows(&["WARNING "]) && !self.shows(&["error: unhealthy"]), "{self}");
    }
}

impl std::fmt::Display for Screen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "exit code {}, with this screen:\n{}", self.code, self.lines.join("\n"))
    }
}

/// Waits until `status` reports `code` and its screen shows each phrase. Returns that screen.
pub async fn diagnose(cluster: &Cluster, code: CauseCode, phrases: &[&str]) -> Screen {
    let (verdict, exit) = if code == CauseCode::RestartPlanned { ("PLANNED", 0) } else { ("UNHEALTHY", 10) };
    let screen = eventually(LONG, &format!("status shows {code:?} and {phrases:?}"), async || {
        let json = metactl::on(cluster, "status -o json").await.document();
        let cause = json["causes"].as_array().unwrap().iter().find(|cause| cause["code"] == code.name());
        let cause = cause.ok_or_else(|| format!("{json:#}"))?;
        assert!(cause["advice"].is_string(), "{cause:#}");
        let screen = Screen::after(cluster, "metactl status").await;
        let agrees = json["cure"]["command"].as_str() == screen.command();
        if agrees && screen.code == exit && screen.shows(phrases) {
            Ok(screen)
        } else {
            Err(screen.to_string())
        }
    })
    .await;
    println!("{screen}");
    screen.check_layout(verdict);
    screen
}
