//! Property test for route watches, with random changes, lagging route tables, a client that switches between
//! them, and rollbacks of the store.

use proptest::prelude::*;

use super::super::cursor::NextMessage;
use super::board;
use super::reader::{Reader, SimulatedStore, keys};

#[derive(Clone, Debug)]
enum Step {
    Route {
        region: u64,
        node: u64,
        group: &'static str,
    },
    Drop {
        region: u64,
    },
    Address {
        node: u64,
        port: u64,
    },
    Migrate {
        region: u64,
        node: u64,
    },
    Migrated {
        region: u64,
    },
    End {
        node: u64,
    },
    Place {
        region: u64,
        nodes: Vec<u64>,
    },
    Zone {
        node: u64,
        zone: &'static str,
    },
    /// A route table receives all pending watch events.
    Deliver {
        board: usize,
    },
    /// A route table loses its watch, and lists the store again.
    List {
        board: usize,
    },
    /// The client reads up to this number of messages.
    Read {
        messages: usize,
    },
    /// The client reconnects to a route table.
    Connect {
        board: usize,
    },
    /// The store is rolled back by this number of changes.
    SetBack {
        changes: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1..6_u64, 1..4_u64, prop_oneof![Just(""), Just("a"), Just("b")]).prop_map(|(region, node, group)| Step::Route { region, node, group }),
        2 => (1..6_u64).prop_map(|region| Step::Drop { region }),
        1 => (1..4_u64, 1..3_u64).prop_map(|(node, port)| Step::Address { node, port }),
        3 => (1..6_u64, 1..4_u64).prop_map(|(region, node)| Step::Migrate { region, node }),
        2 => (1..6_u64).prop_map(|region| Step::Migrated { region }),
        1 => (1..4_u64).prop_map(|node| Step::End { node }),
        4 => (1..6_u64, proptest::collection::vec(1..5_u64, 0..4)).prop_map(|(region, nodes)| Step::Place { region, nodes }),
        2 => (1..4_u64, prop_oneof![Just(""), Just("x"), Just("y")]).prop_map(|(node, zone)| Step::Zone { node, zone }),
        6 => (0..2_usize).prop_map(|board| Step::Deliver { board }),
        1 => (0..2_usize).prop_map(|board| Step::List { board }),
        4 => (1..4_usize).prop_map(|messages| Step::Read { messages }),
        2 => (0..2_usize).prop_map(|board| Step::Connect { board }),
        1 => (1..20_usize).prop_map(|changes| Step::SetBack { changes }),
    ];
    proptest::collection::vec(step, 1..120)
}

proptest! {
    /// Checks that a client that switches between two lagging route tables ends up with the store's routes.
    /// The client's revision may decrease only after a rollback of the store.
    #[test]
    fn snapshot_and_changes_lead_to_what_the_store_has(steps in steps()) {
        let mut events = SimulatedStore::new();
        let mut boards = [board(&events), board(&events)];
        let (mut reader, mut at, mut epoch) = (Reader::default(), 0, 0);
        let mut cursor = reader.connect(&boards[at]);
        let mut set_back = false;
        for step in steps {
            match step {
                Step::Route { region, node, group } => {
                    epoch += 1;
                    events.route(region, node, epoch, group);
                }
                Step::Drop { region } => events.drop_route(region),
                Step::Address { node, port } => events.address(node, &format!("n{node}:{port}")),
                Step::Migrate { region, node } => events.migrate(region, node),
                Step::Migrated { region } => events.migrated(region),
                Step::End { node } => events.end(node),
                Step::Place { region, nodes } => events.place(region, &nodes),
                Step::Zone { node, zone } => events.zone(node, zone),
                Step::Deliver { board } => events.deliver_to(&mut boards[board]),
                Step::List { board } => drop(boards[board].install(&keys(), &events.page())),
                Step::Read { messages } => {
                    for _ in 0..messages {
                        let before = reader.revision;
                        match boards[at].advance(&mut cursor) {
                            NextMessage::Message(message) => reader.take(&message),
                            NextMessage::Nothing => break,
                            NextMessage::FellBehind => cursor = reader.connect(&boards[at]),
                        }
                        prop_assert!(set_back || reader.revision >= before);
                    }
                }
                Step::Connect { board } => {
                    // Like the real service, let a lagging table catch up before the client connects.
                    at = board;
                    events.deliver_to(&mut boards[at]);
                    cursor = reader.connect(&boards[at]);
                }
                Step::SetBack { changes } => {
                    set_back = true;
                    for board in &mut boards {
                        events.deliver_to(board);
                    }
                    let keep = events.log.len().saturating_sub(changes).max(1);
                    let log = events.log[..keep].to_vec();
                    events = SimulatedStore::default();
                    events.replay(&log);
                    for board in &mut boards {
                        // A real table lists again after it sees a lower revision or a broken watch.
                        board.install(&keys(), &events.page());
                    }
                }
            }
        }
        events.deliver_to(&mut boards[at]);
        while reader.drain(&boards[at], &mut cursor) == NextMessage::FellBehind {
            cursor = reader.connect(&boards[at]);
        }
        prop_assert_eq!(&reader.routes, &events.expected_routes());
        prop_assert!(reader.complete);
    }
}
