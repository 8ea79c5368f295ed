//! Tests of the frames and lines that the playground shows.

use std::path::Path;

use super::*;
use crate::cluster::{PlaygroundSize, Programs};
use crate::hints::Hints;
use crate::watch::{ObservedDatanode, ObservedLeader, ObservedReplica};

fn row(name: &str, what: &'static str, state: ChildState, role: &str, regions: Option<(u64, u64)>) -> Row {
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
        fencing: Some(true),
        heartbeats: Some(3.02),
        regions: Some((8, 12)),
        replicas_up: (2, 3),
        datanodes_connected: (2, 3),
        sidecars: 2,
        rows: vec![
            row("e1", "etcd", ChildState::Up, "", None),
            row("m1", "metasrv", ChildState::Killed, "", None),
            Row { is_leader: true, ..row("m2", "metasrv", ChildState::Up, "leader (term 3)", None) },
            row("d1", "datanode", ChildState::Up, "connected", Some((4, 4))),
            row("d2", "datanode", ChildState::Paused, "not connected", Some((0, 4))),
        ],
        events: vec![Event { at: Duration::from_secs(9), text: "m1 was killed".to_owned() }],
        commands: ClusterCommands {
            export: "export A=1".to_owned(),
            eval: "eval".to_owned(),
            metactl: String::new(),
            put_and_get: ["put", "get"].map(str::to_owned),
            status_and_fault: ["status", "kill"].map(str::to_owned),
        },
    }
}

/// Returns a snapshot of the default playground, with more events than fit on a small terminal.
fn full_snapshot(certificates: Option<&Path>) -> Snapshot {
    let addrs = [1, 2, 3].map(|index| format!("127.0.0.1:6100{index}"));
    let ClusterCommands { export, .. } = Hints::new(None).for_cluster(&addrs, certificates);
    let process = |name: &str| {
        row(name, if name.starts_with('d') { "datanode" } else { "metasrv" }, ChildState::Up, "", None)
    };
    let event = |second| Event { at: Duration::from_secs(second), text: "m1 was killed".to_owned() };
    Snapshot {
        rows: ["e1", "m1", "m2", "m3", "d1", "d2", "d3"].map(process).to_vec(),
        events: (1..=12).map(event).collect(),
        commands: ClusterCommands { export, ..snapshot().commands },
        ..snapshot()
    }
}

fn size(height: usize) -> TerminalSize {
    TerminalSize { width: 80, height }
}

#[test]
fn without_colours_a_frame_is_plain_text() {
    let lines = frame(&snapshot(), Colours::Off, size(24));
    let expected = "\
metasrv playground  running (12.3 s). Press Ctrl-C to stop.
console http://127.0.0.1:1/#key=2
leader m2 (term 3)  regions writable 8/12  storage fences  3.0 heartbeats/s
writes  0 acknowledged, longest pause 0 ms, 0 lost
NAME PROGRAM   STATE    ROLE              REGIONS WRITABLE  GRPC
e1   etcd      up                                           127.0.0.1:61000
m1   metasrv   killed                                       127.0.0.1:61000
m2   metasrv   up       leader (term 3)                     127.0.0.1:61000
d1   datanode  up       connected         4 of 4            127.0.0.1:61000
d2   datanode  paused   not connected     0 of 4            127.0.0.1:61000

TRY IN A SECOND TERMINAL
export A=1
put
get
status
kill

EVENTS
   +9.0s  m1 was killed";
    assert_eq!(lines.join("\n"), expected);
}

#[test]
fn colours_change_nothing_but_the_colour() {
    let plain = frame(&snapshot(), Colours::Off, size(24)).join("\n");
    let mut coloured = frame(&snapshot(), Colours::On, size(24)).join("\n");
    assert!(coloured.contains("\u{1b}[31mkilled"), "{coloured}");
    for code in ["0", "1", "2", "31", "32", "33"] {
        coloured = coloured.replace(&format!("\u{1b}[{code}m"), "");
    }
    assert_eq!(coloured, plain);
}

#[test]
fn a_frame_fits_on_its_terminal_whatever_there_is_to_show() {
    let mut snapshot = full_snapshot(None);
    let datanode = |id: u32| row(&format!("d{id}"), "datanode", ChildState::Up, "connected", Some((1, 2)));
    snapshot.rows = (1..=30).map(datanode).collect();
    let lines = frame(&snapshot, Colours::Off, size(24));
    assert_eq!(lines.len(), 23, "{lines:#?}");
    assert!(lines.contains(&"d8 to d30: 23 up, 23 of 46 regions writable".to_owned()), "{lines:#?}");
    assert_eq!(lines.iter().filter(|line| line.contains("was killed")).count(), MIN_EVENTS);
    assert!(lines.iter().any(|line| line.contains("+12.0s")), "the last events are shown");
    let tall = frame(&snapshot, Colours::Off, size(60));
    assert_eq!(tall.len(), FIXED_LINES + 30 + 6 + 2 + 12, "there is room for everything");
    for height in 0..60 {
        assert!(frame(&snapshot, Colours::Off, size(height)).len() < height.max(1), "{height}");
    }
}

#[test]
fn elsewhere_it_is_one_line() {
    let mut snapshot = snapshot();
    assert_eq!(
        line(&snapshot),
        "  +12.3s  leader m2 (term 3), 2/3 replicas up, 2/3 datanodes connected, 2 sidecars, regions writable 8/12, \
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
    for (typed, meant) in [("leader", "m2"), ("etcd", "e1"), ("D2", "d2"), ("2", "d2"), ("datanode 1", "d1")]
    {
        assert_eq!(listing.find(typed).unwrap().name, meant);
    }
    let unknown = listing.find("m9").unwrap_err();
    assert_eq!(unknown, "the playground has no process \"m9\". Its processes are e1, m1, m2, d1, d2");
}

#[test]
fn an_exit_is_reported_with_the_last_log_line() {
    let ended = |last_line: &str| ChildChange::Ended {
        how: "exited with code 1".to_owned(),
        last_line: last_line.to_owned(),
    };
    assert_eq!(
        describe_change("d2", &ended("error: no disk")),
        "d2 exited with code 1; its last log line: error: no disk"
    );
    assert_eq!(describe_change("d2", &ended("")), "d2 exited with code 1; its log is empty");
}

#[test]
fn a_terminal_of_80_by_24_shows_the_whole_export_command() {
    let lines = frame(&full_snapshot(None), Colours::Off, size(24));
    let addrs = "127.0.0.1:61001,127.0.0.1:61002,127.0.0.1:61003";
    let export = [format!("export METACTL_METASRV={addrs} \\"), format!("  DATANODE_METASRV={addrs}")];
    assert_eq!(lines[13..15], export, "{lines:#?}");
    assert!(lines[11].starts_with("d3 ") && lines[22].contains("+12.0s"), "{lines:#?}");
    assert!(lines.iter().all(|line| line.len() <= 80), "{lines:#?}");
}

#[test]
fn an_export_command_with_certificates_is_shown_only_if_it_fits() {
    let snapshot = full_snapshot(Some(Path::new("/tmp/metasrv-playground-0/certificates")));
    assert_eq!(frame(&snapshot, Colours::Off, size(24))[14], snapshot.commands.eval);
    assert!(frame(&snapshot, Colours::Off, size(40)).iter().any(|line| line.ends_with("/frontend.key")));
}

#[test]
fn a_long_event_is_cut_at_the_edge_of_the_terminal() {
    let events = vec![Event { at: Duration::ZERO, text: "x".repeat(71) }];
    let lines = frame(&Snapshot { events, ..snapshot() }, Colours::Off, size(24));
    assert_eq!(lines.last().unwrap(), &format!("   +0.0s  {}…", "x".repeat(69)));
}
