//! Renders the state of the playground's processes, as known to their parent and to the leader, as text. Does
//! no I/O.
//!
//! On a terminal, a frame is redrawn in place. Long lines are truncated rather than wrapped, so a frame takes
//! one row per line at any width. On other outputs, a snapshot is rendered as a single line.

use std::fmt::Write as _;
use std::time::Duration;

use super::child::{Child, ChildChange, ChildKind, ChildState};
use super::chronicle::{Event, format_seconds};
use super::cluster::Cluster;
use super::control::{ListedProcess, Listing};
use super::hints::{ClusterCommands, wrap_command};
use super::watch::Observation;
use super::writer::WriterStats;

/// Number of lines in a frame other than process rows, commands, events and blank lines.
const FIXED_LINES: usize = 7;
/// Number of events shown even if datanode rows must be summarized to make room. More are shown if they fit.
const MIN_EVENTS: usize = 2;
/// Number of lines that the `export` command may take even if datanode rows must be summarized to make room.
const MIN_EXPORT_LINES: usize = 2;
/// Number of columns at which prose is wrapped.
const PROSE_WIDTH: usize = 79;

/// The size of a terminal in characters.
#[derive(Clone, Copy, Debug)]
pub struct TerminalSize {
    /// Number of columns.
    pub width: usize,
    /// Number of rows.
    pub height: usize,
}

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
    /// Whether the storage fences. `None` if there is no leader to report that.
    pub fencing: Option<bool>,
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
    /// Number of connected sidecars, which the playground has not started.
    pub sidecars: usize,
    /// One row per process, in startup order.
    pub rows: Vec<Row>,
    /// The latest events, oldest first.
    pub events: Vec<Event>,
    /// Suggested commands for a second terminal.
    pub commands: ClusterCommands,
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
    /// Role of the process in the cluster, such as `leader`, `standby` or `connected`.
    pub role: String,
    /// Whether the process is a running replica that leads.
    pub is_leader: bool,
    /// For a datanode, the numbers of its writable regions and of all its regions.
    pub regions: Option<(u64, u64)>,
    /// The gRPC address of the process. Empty until the process is started.
    pub addr: String,
}

/// Renders a snapshot as the lines of a frame. Leaves one row of the terminal for the cursor.
pub fn frame(snapshot: &Snapshot, colours: Colours, size: TerminalSize) -> Vec<String> {
    let paint = Painter(colours);
    let (datanodes, others): (Vec<&Row>, Vec<&Row>) =
        snapshot.rows.iter().partition(|row| row.what == "datanode");
    let room = size.height.saturating_sub(1 + FIXED_LINES + others.len() + MIN_EVENTS);
    let commands = command_lines(&snapshot.commands, size.width, room.saturating_sub(datanodes.len()));
    let room = room.saturating_sub(commands.len());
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
            "NAME", "PROGRAM", "STATE", "ROLE", "REGIONS WRITABLE", "GRPC"
        )),
    ];
    lines.extend(others.iter().map(|row| table_row(row, &paint)));
    let shown = if datanodes.len() <= room { datanodes.len() } else { room.saturating_sub(1) };
    lines.extend(datanodes.iter().take(shown).map(|row| table_row(row, &paint)));
    lines.extend(summarize_datanodes(&datanodes[shown..]));
    let separator = (room >= datanodes.len() + 2).then(String::new);
    lines.extend(separator.clone());
    lines.push(paint.dim("TRY IN A SECOND TERMINAL"));
    lines.extend(commands);
    lines.extend(separator);
    lines.push(paint.dim("EVENTS"));
    let event_room = size.height.saturating_sub(1 + lines.len());
    let events = snapshot.events.iter().skip(snapshot.events.len().saturating_sub(event_room));
    lines.extend(events.map(|event| {
        let time = format_timestamp(event.at);
        format!("{}  {}", paint.dim(&time), shorten(&event.text, size.width.saturating_sub(time.len() + 2)))
    }));
    lines.truncate(size.height.saturating_sub(1));
    lines
}

/// Renders the suggested commands so that each can be copied from a terminal of `width` columns. If they would
/// take more than `room` lines, as with TLS, a long `export` command is replaced by its short equivalent.
fn command_lines(commands: &ClusterCommands, width: usize, room: usize) -> Vec<String> {
    let wrap = |command: &String| wrap_command(command, width).unwrap_or_else(|| vec![command.clone()]);
    let others: Vec<String> =
        commands.put_and_get.iter().chain(&commands.status_and_fault).flat_map(wrap).collect();
    let export = wrap_command(&commands.export, width)
        .filter(|lines| lines.len() <= MIN_EXPORT_LINES.max(room.saturating_sub(others.len())));
    [export.unwrap_or_else(|| wrap(&commands.eval)), others].concat()
}

/// Cuts `text` to `width` columns, and marks a cut with an ellipsis.
fn shorten(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}

/// Breaks prose into lines between words.
pub fn wrap_prose(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= PROSE_WIDTH => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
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
    let names = if first == last { first.name.clone() } else { format!("{} to {}", first.name, last.name) };
    Some(format!("{names}: {up} up, {writable} of {regions} regions writable"))
}

/// Renders a snapshot as a single status line.
pub fn line(snapshot: &Snapshot) -> String {
    let (up, replicas) = snapshot.replicas_up;
    let (connected, datanodes) = snapshot.datanodes_connected;
    let sidecars = match snapshot.sidecars {
        0 => String::new(),
        count => format!("{}, ", metasrv_base::format::format_count(count, "sidecar")),
    };
    format!(
        "{}  {}, {up}/{replicas} replicas up, {connected}/{datanodes} datanodes connected, {sidecars}{}, {}",
        format_timestamp(snapshot.elapsed),
        leader(snapshot),
        regions(snapshot),
        heartbeats(snapshot)
    )
}

/// Returns the parts of the status line whose change triggers a new line: everything except the time and the
/// heartbeat rate.
pub fn change_key(snapshot: &Snapshot) -> String {
    let counts = (snapshot.replicas_up, snapshot.datanodes_connected, snapshot.sidecars);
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
    format!("{} ({}). Press Ctrl-C to stop.", snapshot.doing, format_seconds(snapshot.elapsed))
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
    let fencing = match snapshot.fencing {
        Some(true) => "storage fences  ",
        Some(false) => "storage uses leases  ",
        None => "",
    };
    format!("{leader}  {regions}  {fencing}{}", heartbeats(snapshot))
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
            Some(replica) if replica.role == "follower" => "standby".to_owned(),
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
pub fn describe_change(label: &str, change: &ChildChange) -> String {
    match change {
        ChildChange::Paused => format!("{label} was paused by another process"),
        ChildChange::Resumed => format!("{label} was resumed by another process"),
        ChildChange::Ended { how, last_line } if last_line.is_empty() => {
            format!("{label} {how}; its log is empty")
        }
        ChildChange::Ended { how, last_line } => format!("{label} {how}; its last log line: {last_line}"),
    }
}

#[cfg(test)]
mod tests;
