//! Renders the state of the playground's processes, as known to their parent and to the leader, as text. Does
//! no I/O.
//!
//! On a terminal, a frame is redrawn in place. Long lines are truncated rather than wrapped, so a frame takes
//! one row per line at any width. On other outputs, a snapshot is rendered as a single line.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::DIR_ENV_VAR;
use super::certificates::Certificates;
use super::child::{Child, ChildChange, ChildKind, ChildState};
use super::chronicle::{Event, format_seconds};
use super::cluster::Cluster;
use super::control::{ListedProcess, Listing};
use super::watch::Observation;
use super::writer::WriterStats;

/// Number of lines in a frame other than process rows and events.
const FIXED_LINES: usize = 12;
/// Number of events shown even if datanode rows must be summarized to make room. More are shown if they fit.
const MIN_EVENTS: usize = 3;

/// Whether output uses ANSI colours.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Colours {
    /// Use colours.
    On,
    /// Use plain text, because stdout is not a terminal or `NO_COLOR` is set.
    Off,
}

/// All data that the playground displays at one moment.
#[derive(Clone, Default, Debug)]
pub struct Snapshot {
    /// The line that holds the link to the web console.
    pub console: String,
    /// Time since the playground started.
    pub elapsed: Duration,
    /// Description of the current startup step, or `running`.
    pub doing: String,
    /// Name and term of the leader, if any.
    pub leader: Option<(String, u64)>,
    /// Heartbeats that the leader handles per second.
    pub heartbeats: Option<f64>,
    /// Numbers of writable regions and of all regions, as reported by the leader.
    pub regions: Option<(u64, u64)>,
    /// Statistics of the built-in writer.
    pub writes: WriterStats,
    /// Numbers of running replicas and of all replicas.
    pub replicas_up: (usize, usize),
    /// Numbers of datanodes with a stream to the leader and of all datanodes.
    pub datanodes_connected: (usize, usize),
    /// One row per process, in startup order.
    pub rows: Vec<Row>,
    /// The latest events, oldest first.
    pub events: Vec<Event>,
    /// Suggested commands for a second terminal.
    pub hints: Vec<String>,
}

/// One row of the process table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// Name of the process, such as `m1`.
    pub name: String,
    /// Kind of the process: `etcd`, `metasrv` or `datanode`.
    pub what: &'static str,
    /// Run state of the process.
    pub state: ChildState,
    /// Role of the process in the cluster, such as `leader`, `follower` or `connected`.
    pub role: String,
    /// Whether the process is a running replica that leads.
    pub is_leader: bool,
    /// For a datanode, the numbers of its writable regions and of all its regions.
    pub regions: Option<(u64, u64)>,
    /// The gRPC address of the process. Empty until the process is started.
    pub addr: String,
}

/// Renders a snapshot as the lines of a frame for a terminal of `height` rows. Leaves one row for the cursor.
pub fn frame(snapshot: &Snapshot, colours: Colours, height: usize) -> Vec<String> {
    let paint = Painter(colours);
    let room = height.saturating_sub(FIXED_LINES + 1);
    let (datanodes, others): (Vec<&Row>, Vec<&Row>) =
        snapshot.rows.iter().partition(|row| row.what == "datanode");
    let datanode_room = room.saturating_sub(others.len() + MIN_EVENTS.min(snapshot.events.len()));
    let mut lines = vec![
        format!("{}  {}", paint.bold("metasrv playground"), headline(snapshot)),
        snapshot.console.clone(),
        stats_line(snapshot, &paint),
        match snapshot.writes.lost {
            0 => snapshot.writes.to_string(),
            _ => paint.bad(&snapshot.writes.to_string()),
        },
        paint.dim(&format!(
            "{:<5}{:<10}{:<9}{:<18}{:<18}{}",
            "NAME", "WHAT", "STATE", "ROLE", "REGIONS WRITABLE", "GRPC"
        )),
    ];
    lines.extend(others.iter().map(|row| table_row(row, &paint)));
    let shown =
        if datanodes.len() <= datanode_room { datanodes.len() } else { datanode_room.saturating_sub(1) };
    lines.extend(datanodes.iter().take(shown).map(|row| table_row(row, &paint)));
    lines.extend(summarize_datanodes(&datanodes[shown..]));
    let event_room = room.saturating_sub(lines.len().saturating_sub(5));
    lines.push(String::new());
    lines.push(paint.dim("WHAT JUST HAPPENED"));
    let events = snapshot.events.iter().skip(snapshot.events.len().saturating_sub(event_room));
    lines.extend(events.map(|event| format!("{}  {}", paint.dim(&format_timestamp(event.at)), event.text)));
    lines.push(String::new());
    lines.push(paint.dim("FROM A SECOND TERMINAL"));
    lines.extend(snapshot.hints.iter().cloned());
    lines.truncate(height.saturating_sub(1));
    lines
}

/// Renders one summary line for the datanodes that do not fit in the frame.
fn summarize_datanodes(datanodes: &[&Row]) -> Option<String> {
    let (first, last) = (datanodes.first()?, datanodes.last()?);
    let up = datanodes.iter().filter(|row| row.state == ChildState::Up).count();
    let (mut writable, mut regions) = (0, 0);
    for (its_writable, its_regions) in datanodes.iter().filter_map(|row| row.regions) {
        writable += its_writable;
        regions += its_regions;
    }
    Some(format!("{} to {}: {up} up, {writable} of {regions} regions writable", first.name, last.name))
}

/// Renders a snapshot as a single status line.
pub fn line(snapshot: &Snapshot) -> String {
    let (up, replicas) = snapshot.replicas_up;
    let (connected, datanodes) = snapshot.datanodes_connected;
    format!(
        "{}  {}, {up}/{replicas} replicas up, {connected}/{datanodes} datanodes connected, {}, {}",
        format_timestamp(snapshot.elapsed),
        leader(snapshot),
        regions(snapshot),
        heartbeats(snapshot)
    )
}

/// Returns the parts of the status line whose change triggers a new line: everything except the time and the
/// heartbeat rate.
pub fn change_key(snapshot: &Snapshot) -> String {
    let counts = (snapshot.replicas_up, snapshot.datanodes_connected);
    format!("{} {counts:?} {}", leader(snapshot), regions(snapshot))
}

/// Renders an event as a line with a timestamp.
pub fn event_line(event: &Event) -> String {
    format!("{}  * {}", format_timestamp(event.at), event.text)
}

fn format_timestamp(at: Duration) -> String {
    format!("{:>+7.1}s", at.as_secs_f64())
}

fn headline(snapshot: &Snapshot) -> String {
    format!("{}, for {}; Ctrl-C ends it", snapshot.doing, format_seconds(snapshot.elapsed))
}

fn leader(snapshot: &Snapshot) -> String {
    match &snapshot.leader {
        Some((name, term)) => format!("leader {name} (term {term})"),
        None => "no leader".to_owned(),
    }
}

fn regions(snapshot: &Snapshot) -> String {
    match snapshot.regions {
        Some((writable, regions)) => format!("regions writable {writable}/{regions}"),
        None => "regions unknown".to_owned(),
    }
}

fn heartbeats(snapshot: &Snapshot) -> String {
    match snapshot.heartbeats {
        Some(rate) => format!("{rate:.1} heartbeats/s"),
        None => "- heartbeats/s".to_owned(),
    }
}

fn stats_line(snapshot: &Snapshot, paint: &Painter) -> String {
    let leader = match snapshot.leader {
        Some(_) => paint.good(&leader(snapshot)),
        None => paint.bad(&leader(snapshot)),
    };
    let regions = match snapshot.regions {
        Some((writable, all)) if writable == all && all > 0 => paint.good(&regions(snapshot)),
        Some(_) => paint.bad(&regions(snapshot)),
        None => regions(snapshot),
    };
    format!("{leader}   {regions}   {}", heartbeats(snapshot))
}

fn table_row(row: &Row, paint: &Painter) -> String {
    // Pad before colouring, because escape codes would count towards the width.
    let state = format!("{:<9}", row.state.name());
    let state = match row.state {
        ChildState::Up => paint.good(&state),
        ChildState::Waiting => paint.dim(&state),
        ChildState::Paused => paint.warn(&state),
        ChildState::Killed | ChildState::Ended => paint.bad(&state),
    };
    let role = format!("{:<18}", row.role);
    let role = if row.is_leader { paint.bold(&role) } else { role };
    let regions =
        row.regions.map(|(writable, regions)| format!("{writable} of {regions}")).unwrap_or_default();
    let mut line = String::new();
    // Writing to a `String` cannot fail.
    let _ = write!(line, "{:<5}{:<10}{state}{role}{regions:<18}{}", row.name, row.what, row.addr);
    line
}

/// Wraps text in ANSI colour codes if colours are enabled.
struct Painter(Colours);

impl Painter {
    fn code(&self, code: &str, text: &str) -> String {
        match self.0 {
            Colours::On => format!("\u{1b}[{code}m{text}\u{1b}[0m"),
            Colours::Off => text.to_owned(),
        }
    }

    fn bold(&self, text: &str) -> String {
        self.code("1", text)
    }

    fn dim(&self, text: &str) -> String {
        self.code("2", text)
    }

    fn good(&self, text: &str) -> String {
        self.code("32", text)
    }

    fn warn(&self, text: &str) -> String {
        self.code("33", text)
    }

    fn bad(&self, text: &str) -> String {
        self.code("31", text)
    }
}

/// Builds the rows of the process table.
pub fn rows(cluster: &Cluster, seen: &Observation) -> Vec<Row> {
    let mut rows = Vec::with_capacity(cluster.children.len());
    rows.extend(cluster.children_of_kind(ChildKind::Etcd).map(|child| row(child, String::new(), None)));
    for (index, child) in cluster.children_of_kind(ChildKind::Metasrv).enumerate() {
        let replica = seen.replicas.get(index).and_then(Option::as_ref);
        let is_leader = child.is_alive() && replica.is_some_and(|replica| replica.role == "leader");
        let role = match replica {
            Some(replica) if is_leader => format!("leader (term {})", replica.term),
            Some(replica) => replica.role.clone(),
            None => String::new(),
        };
        rows.push(Row { is_leader, ..row(child, role, None) });
    }
    let nodes = seen.current_nodes().unwrap_or_default();
    for (id, child) in (1..).zip(cluster.children_of_kind(ChildKind::Datanode)) {
        rows.push(match nodes.iter().find(|node| node.id == id) {
            Some(node) => {
                let role = if node.connected { "connected" } else { "not connected" };
                row(child, role.to_owned(), Some((node.writable, node.regions)))
            }
            None => row(child, String::new(), None),
        });
    }
    rows
}

fn row(child: &Child, role: String, regions: Option<(u64, u64)>) -> Row {
    // Hide the last reported role of a dead replica, which is stale. A datanode's role comes from the leader
    // and stays valid.
    let role = if child.kind == ChildKind::Metasrv && !child.is_alive() { String::new() } else { role };
    Row {
        name: child.name.clone(),
        what: child.kind.name(),
        state: child.state().clone(),
        role,
        is_leader: false,
        regions,
        addr: if *child.state() == ChildState::Waiting { String::new() } else { child.addr() },
    }
}

/// Builds the response to a `List` request.
pub fn listing(cluster: &Cluster, seen: &Observation) -> Listing {
    let listed = |child: &Child| ListedProcess {
        name: child.name.clone(),
        what: child.kind.name().to_owned(),
        pid: child.pid(),
        state: child.state().name().to_owned(),
        grpc: child.addr(),
        http: child.http_port.map(|port| format!("127.0.0.1:{port}")),
        log: child.recipe.log.clone(),
    };
    Listing {
        pid: std::process::id(),
        metasrv: cluster.metasrv_addrs(),
        leader: seen.leader.as_ref().map(|leader| leader.name.clone()),
        certificates: cluster.certificates.as_ref().map(|it| it.directory().to_owned()),
        processes: cluster.children.iter().map(listed).collect(),
    }
}

/// Describes a change of a process's state that the playground did not cause.
pub fn describe_change(name: &str, change: &ChildChange) -> String {
    match change {
        ChildChange::Paused => format!("{name} was paused by somebody else"),
        ChildChange::Resumed => format!("{name} goes on"),
        ChildChange::Ended { how, last_line } if last_line.is_empty() => {
            format!("{name} {how} and had logged nothing")
        }
        ChildChange::Ended { how, last_line } => format!("{name} {how}; its last words: {last_line}"),
    }
}

/// Builds suggested commands that the user can copy and paste.
///
/// The commands use the path by which this program was started, and the flags needed to find this playground.
pub struct Hints {
    metasrv: String,
    metactl: String,
    flags: String,
}

impl Hints {
    /// Creates hints for a playground in `dir`, or in the default directory if `dir` is `None`.
    pub fn new(dir: Option<&Path>) -> Hints {
        let program = std::env::args_os().next().map_or_else(|| PathBuf::from("metasrv"), PathBuf::from);
        // Assume that a second terminal has the same environment, so only a directory given by flag needs
        // repeating.
        let flags = match dir {
            Some(dir) if std::env::var_os(DIR_ENV_VAR).is_none() => {
                format!(" --dir {}", std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).display())
            }
            _ => String::new(),
        };
        Hints {
            metactl: program.with_file_name("metactl").display().to_string(),
            metasrv: program.display().to_string(),
            flags,
        }
    }

    /// Returns the command line that starts a playground.
    pub fn playground(&self) -> String {
        format!("{} playground{}", self.metasrv, self.flags)
    }

    /// Returns the command line that runs the subcommand `command` against this playground.
    pub fn command(&self, command: &str) -> String {
        format!("{} playground {command}{}", self.metasrv, self.flags)
    }

    /// Returns the `metactl status` command line for this cluster.
    pub fn metactl(&self, addrs: &[String], certificates: Option<&Path>) -> String {
        let tls = certificates
            .map(|directory| Certificates::from_directory(directory).flags("", "admin").join(" "));
        let tls = tls.map_or(String::new(), |flags| format!(" {flags}"));
        format!("{} --metasrv {}{tls} status", self.metactl, addrs.join(","))
    }

    /// Returns the hints at the bottom of a frame, which fit in 80 columns. The `metactl` command is too long
    /// for that, so `ls` prints it instead.
    pub fn on_screen(&self) -> Vec<String> {
        align_hints(&[
            (self.command("ls"), "addresses, logs, metactl"),
            (self.command("kill leader"), "and m1, d1, e1; start m1"),
            (self.command("pause d1"), "resume d1; logs d1 --follow"),
        ])
    }

    /// Returns the hints printed when a playground with `replicas` replicas exits.
    pub fn on_exit(&self, replicas: usize) -> Vec<String> {
        let death = match replicas {
            1 => "regions turn read-only when their lease ends, until: start m1",
            _ => "another replica takes over, and regions stay where they are",
        };
        let hints = [
            (self.playground(), "again, and from a second terminal:"),
            (self.command("kill leader"), death),
            (self.command("pause d1"), "its regions move to the others when their leases end; resume d1"),
            (self.command("tour"), "three faults in half a minute, and no write lost"),
            (format!("{} --datanodes 9 --regions 900", self.playground()), "a larger one"),
            (format!("{} --keep", self.playground()), "logs and data stay"),
        ];
        align_hints(&hints).into_iter().map(|hint| format!("  {hint}")).collect()
    }
}

/// Formats each command with its explanation as an aligned shell comment.
fn align_hints(hints: &[(String, &str)]) -> Vec<String> {
    let width = hints.iter().map(|(command, _)| command.len()).max().unwrap_or_default();
    hints.iter().map(|(command, why)| format!("{command:<width$}  # {why}")).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::cluster::{PlaygroundSize, Programs};
    use super::super::watch::{ObservedDatanode, ObservedLeader, ObservedReplica};
    use super::*;

    fn row(
        name: &str,
        what: &'static str,
        state: ChildState,
        role: &str,
        regions: Option<(u64, u64)>,
    ) -> Row {
        let addr = "127.0.0.1:61000".to_owned();
        Row { name: name.to_owned(), what, state, role: role.to_owned(), is_leader: false, regions, addr }
    }

    fn snapshot() -> Snapshot {
        Snapshot {
            console: "console http://127.0.0.1:1/#key=2".to_owned(),
            writes: WriterStats::default(),
            elapsed: Duration::from_millis(12_340),
            doing: "running".to_owned(),
            leader: Some(("m2".to_owned(), 3)),
            heartbeats: Some(3.02),
            regions: Some((8, 12)),
            replicas_up: (2, 3),
            datanodes_connected: (2, 3),
            rows: vec![
                row("e1", "etcd", ChildState::Up, "", None),
                row("m1", "metasrv", ChildState::Killed, "", None),
                Row { is_leader: true, ..row("m2", "metasrv", ChildState::Up, "leader (term 3)", None) },
                row("d1", "datanode", ChildState::Up, "connected", Some((4, 4))),
                row("d2", "datanode", ChildState::Paused, "not connected", Some((0, 4))),
            ],
            events: vec![Event { at: Duration::from_secs(9), text: "m1 was killed".to_owned() }],
            hints: vec!["metasrv playground ls".to_owned()],
        }
    }

    #[test]
    fn without_colours_a_frame_is_plain_text() {
        let lines = frame(&snapshot(), Colours::Off, 24);
        let expected = "\
metasrv playground  running, for 12.3 s; Ctrl-C ends it
console http://127.0.0.1:1/#key=2
leader m2 (term 3)   regions writable 8/12   3.0 heartbeats/s
writes  0 acknowledged, longest gap 0 ms, 0 lost
NAME WHAT      STATE    ROLE              REGIONS WRITABLE  GRPC
e1   etcd      up                                           127.0.0.1:61000
m1   metasrv   killed                                       127.0.0.1:61000
m2   metasrv   up       leader (term 3)                     127.0.0.1:61000
d1   datanode  up       connected         4 of 4            127.0.0.1:61000
d2   datanode  paused   not connected     0 of 4            127.0.0.1:61000

WHAT JUST HAPPENED
   +9.0s  m1 was killed

FROM A SECOND TERMINAL
metasrv playground ls";
        assert_eq!(lines.join("\n"), expected);
    }

    #[test]
    fn colours_change_nothing_but_the_colour() {
        let plain = frame(&snapshot(), Colours::Off, 24).join("\n");
        let mut coloured = frame(&snapshot(), Colours::On, 24).join("\n");
        assert!(coloured.contains("\u{1b}[31mkilled"), "{coloured}");
        for code in ["0", "1", "2", "31", "32", "33"] {
            coloured = coloured.replace(&format!("\u{1b}[{code}m"), "");
        }
        assert_eq!(coloured, plain);
    }

    #[test]
    fn a_frame_fits_on_its_terminal_whatever_there_is_to_show() {
        let mut snapshot = snapshot();
        let datanode =
            |id: u32| row(&format!("d{id}"), "datanode", ChildState::Up, "connected", Some((1, 2)));
        snapshot.rows = (1..=30).map(datanode).collect();
        snapshot.hints = vec!["metasrv playground ls".to_owned(); 3];
        let event = |second| Event { at: Duration::from_secs(second), text: "m1 was killed".to_owned() };
        snapshot.events = (1..=12).map(event).collect();
        let lines = frame(&snapshot, Colours::Off, 24);
        assert_eq!(lines.len(), 23, "{lines:#?}");
        assert!(lines.contains(&"d8 to d30: 23 up, 23 of 46 regions writable".to_owned()), "{lines:#?}");
        assert_eq!(lines.iter().filter(|line| line.contains("was killed")).count(), MIN_EVENTS);
        assert!(lines.iter().any(|line| line.contains("+12.0s")), "the last events are shown");
        let tall = frame(&snapshot, Colours::Off, 60);
        assert_eq!(tall.len(), FIXED_LINES + 30 + 12, "there is room for everything");
        for height in 0..60 {
            assert!(frame(&snapshot, Colours::Off, height).len() < height.max(1), "{height}");
        }
    }

    #[test]
    fn elsewhere_it_is_one_line() {
        let mut snapshot = snapshot();
        assert_eq!(
            line(&snapshot),
            "  +12.3s  leader m2 (term 3), 2/3 replicas up, 2/3 datanodes connected, regions writable 8/12, \
             3.0 heartbeats/s"
        );
        let before = change_key(&snapshot);
        snapshot.elapsed += Duration::from_secs(1);
        snapshot.heartbeats = None;
        assert_eq!(change_key(&snapshot), before, "time and rate alone are no change");
        (snapshot.leader, snapshot.regions) = (None, None);
        assert_ne!(change_key(&snapshot), before);
        assert!(line(&snapshot).contains("no leader"), "{}", line(&snapshot));
    }

    #[test]
    fn each_process_is_shown_with_what_its_parent_and_the_leader_know() {
        let programs = Programs { metasrv: "/m".into(), datanode: "/d".into(), etcd: Some("/e".into()) };
        let size = PlaygroundSize { replicas: 2, datanodes: 2 };
        let cluster = Cluster::plan(&programs, size, Path::new("/data"), None).unwrap();
        let seen = Observation {
            replicas: vec![None, Some(ObservedReplica { role: "leader".to_owned(), term: 3 })],
            leader: Some(ObservedLeader { name: "m2".to_owned(), term: 3, ..ObservedLeader::default() }),
            nodes: vec![ObservedDatanode {
                id: 2,
                connected: false,
                is_lost: false,
                fault: None,
                regions: 4,
                writable: 1,
            }],
            nodes_term: 3,
            ..Observation::default()
        };
        let rows = rows(&cluster, &seen);
        let names: Vec<_> = rows.iter().map(|row| row.name.as_str()).collect();
        assert_eq!(names, ["e1", "m1", "m2", "d1", "d2"]);
        assert_eq!(rows[2].role, "", "it does not run, whatever it said before");
        assert_eq!((rows[4].role.as_str(), rows[4].regions), ("not connected", Some((1, 4))));
        assert_eq!(rows[3].regions, None);
        let listing = listing(&cluster, &seen);
        assert_eq!(listing.leader.as_deref(), Some("m2"));
        assert_eq!(listing.processes.len(), 5);
        assert_eq!(listing.processes[1].state, "waiting");
    }

    #[test]
    fn an_end_is_told_with_the_last_words() {
        let ended = |last_line: &str| ChildChange::Ended {
            how: "ended by itself with exit code 1".to_owned(),
            last_line: last_line.to_owned(),
        };
        assert_eq!(
            describe_change("d2", &ended("error: no disk")),
            "d2 ended by itself with exit code 1; its last words: error: no disk"
        );
        assert_eq!(
            describe_change("d2", &ended("")),
            "d2 ended by itself with exit code 1 and had logged nothing"
        );
    }

    #[test]
    fn hints_can_be_copied() {
        let hints = Hints {
            metasrv: "target/debug/metasrv".to_owned(),
            metactl: "target/debug/metactl".to_owned(),
            flags: " --dir /tmp/p".to_owned(),
        };
        assert_eq!(hints.command("ls"), "target/debug/metasrv playground ls --dir /tmp/p");
        assert_eq!(
            hints.metactl(&["a:1".to_owned(), "b:2".to_owned()], None),
            "target/debug/metactl --metasrv a:1,b:2 status"
        );
        assert_eq!(
            hints.metactl(&["a:1".to_owned()], Some(Path::new("/c"))),
            "target/debug/metactl --metasrv a:1 --tls-ca /c/ca.pem --tls-certificate /c/admin.pem --tls-key /c/admin.key status"
        );
        let here = Hints { flags: String::new(), ..hints };
        assert!(here.on_screen().iter().all(|line| line.len() < 80), "{:#?}", here.on_screen());
        let hints = Hints { flags: " --dir /tmp/p".to_owned(), ..here };
        assert!(hints.on_exit(3).iter().any(|hint| hint.contains("playground --dir /tmp/p --keep")));
    }
}
