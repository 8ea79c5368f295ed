//! Checks that a client of the route table converges to the store's routes and never sees an epoch decrease.
//! Uses a simulated store and a short ring of changes.

mod departures;
mod followers;
mod handle;
mod properties;
mod reader;

use metasrv_core::id::ClusterId;
use metasrv_proto::admin::RouteState;

use self::reader::{INSTALLATION, Reader, SimulatedStore, keys};
use super::cursor::{MAX_ROUTES_PER_MESSAGE, NextMessage, StreamStart};
use super::table::RouteTableState;

/// Returns a route table that is loaded from `events` and retains only eight changes.
pub(super) fn board(events: &SimulatedStore) -> RouteTableState {
    let mut board = RouteTableState::with_capacity(8);
    board.install(&keys(), &events.page());
    board
}

fn message(next: NextMessage) -> metasrv_proto::admin::WatchRoutesResponse {
    match next {
        NextMessage::Message(message) => message,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_reader_gets_a_snapshot_and_then_every_change_in_order() {
    let mut events = SimulatedStore::new();
    events.address(1, "a:1");
    events.route(5, 1, 1, "t");
    let mut board = board(&events);
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&board);
    assert_eq!(reader.drain(&board, &mut cursor), NextMessage::Nothing);
    assert_eq!((reader.routes.clone(), reader.snapshots), (events.expected_routes(), 1));
    assert_eq!(reader.revision, 3);
    for epoch in 2..=4 {
        events.route(5, epoch, epoch, "t");
        events.deliver_to(&mut board);
    }
    reader.drain(&board, &mut cursor);
    assert_eq!(reader.received, [(5, 1), (5, 2), (5, 3), (5, 4)], "none is left out");
    assert_eq!((reader.routes, reader.revision), (events.expected_routes(), 6));
}

#[test]
fn a_reader_is_told_that_a_region_is_moved_and_that_its_node_has_ended() {
    let mut events = SimulatedStore::new();
    events.address(1, "a:1");
    events.address(2, "b:1");
    events.route(5, 1, 1, "");
    let mut board = board(&events);
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&board);
    let mut stands = |events: &SimulatedStore| {
        events.deliver_to(&mut board);
        reader.drain(&board, &mut cursor);
        let (node, _, epoch, _, state, followers, _) = reader.routes[&5].clone();
        assert!(followers.len() <= 1, "{followers:?}");
        (node, epoch, state, followers.first().map(|follower| follower.node_id))
    };
    assert_eq!(stands(&events), (1, 1, RouteState::Serving, None));
    events.migrate(5, 2);
    assert_eq!(stands(&events), (1, 1, RouteState::Moving, Some(2)));
    events.route(5, 2, 2, "");
    assert_eq!(stands(&events), (2, 2, RouteState::Serving, None));
    events.migrated(5);
    assert_eq!(stands(&events), (2, 2, RouteState::Serving, None));
    events.end(2);
    assert_eq!(stands(&events), (2, 2, RouteState::LeaderEnded, None));
    events.address(2, "b:2");
    assert_eq!(stands(&events), (2, 2, RouteState::Serving, None));
}

#[test]
fn an_empty_store_is_a_complete_snapshot_of_nothing() {
    let board = board(&SimulatedStore::new());
    let mut cursor = board.begin(ClusterId(0), 0, 0).0;
    let first = message(board.advance(&mut cursor));
    assert!(first.snapshot && first.complete && first.changed.is_empty());
    assert_eq!(first.revision, 1);
    assert_eq!(board.advance(&mut cursor), NextMessage::Nothing);
}

#[test]
fn a_large_snapshot_comes_in_parts_and_has_what_changed_meanwhile() {
    let mut events = SimulatedStore::new();
    for region in 1..=(MAX_ROUTES_PER_MESSAGE as u64 * 2 + 500) {
        events.route(region, 1, 1, "");
    }
    let mut board = board(&events);
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&board);
    let first = message(board.advance(&mut cursor));
    assert_eq!((first.changed.len(), first.revision, first.complete), (MAX_ROUTES_PER_MESSAGE, 0, false));
    reader.take(&first);
    // In the middle of the snapshot, update and drop both sent and unsent routes, and add a new one.
    events.route(1, 2, 2, "");
    events.route(2_400, 2, 2, "");
    events.drop_route(3);
    events.drop_route(2_300);
    events.route(9_999, 2, 1, "");
    events.deliver_to(&mut board);
    assert_eq!(reader.drain(&board, &mut cursor), NextMessage::Nothing);
    assert_eq!((reader.routes, reader.snapshots), (events.expected_routes(), 1));
    assert_eq!(reader.revision, u64::try_from(events.revision).unwrap());
}

#[test]
fn a_reader_resumes_on_another_board_without_a_snapshot() {
    let mut events = SimulatedStore::new();
    events.route(1, 1, 1, "");
    let (mut one, mut other) = (board(&events), board(&events));
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&one);
    reader.drain(&one, &mut cursor);
    events.route(1, 2, 2, "");
    events.deliver_to(&mut one);
    reader.drain(&one, &mut cursor);
    events.route(1, 3, 3, "");
    events.drop_route(7);
    events.route(2, 3, 1, "");
    events.deliver_to(&mut other);
    let after = i64::try_from(reader.revision).unwrap();
    let (mut cursor, beginning) = other.begin(ClusterId(0), after, INSTALLATION);
    assert_eq!(beginning, StreamStart::Resumed);
    reader.drain(&other, &mut cursor);
    assert_eq!(reader.received, [(1, 1), (1, 2), (1, 3), (2, 1)], "nothing twice, nothing left out");
    assert_eq!((reader.routes, reader.snapshots), (events.expected_routes(), 1));
}

#[test]
fn whoever_resumes_where_nothing_happened_is_told_so_at_once() {
    let events = SimulatedStore::new();
    let board = board(&events);
    let mut cursor = board.begin(ClusterId(0), events.revision, INSTALLATION).0;
    let first = message(board.advance(&mut cursor));
    assert!(!first.snapshot && first.complete && first.changed.is_empty());
    assert_eq!(board.advance(&mut cursor), NextMessage::Nothing);
}

#[test]
fn another_installation_and_a_revision_that_is_not_kept_begin_with_a_snapshot() {
    let mut events = SimulatedStore::new();
    let mut board = board(&events);
    let early = events.revision;
    for region in 1..=9 {
        events.route(region, 1, 1, "");
        events.deliver_to(&mut board);
    }
    for (after, installation, expected) in [
        (events.revision, INSTALLATION, StreamStart::Resumed),
        (events.revision - 8, INSTALLATION, StreamStart::Resumed),
        (early, INSTALLATION, StreamStart::Snapshot),
        (events.revision, INSTALLATION + 1, StreamStart::Snapshot),
        (events.revision + 1, INSTALLATION, StreamStart::Snapshot),
        (0, INSTALLATION, StreamStart::Snapshot),
    ] {
        assert_eq!(board.begin(ClusterId(0), after, installation).1, expected, "{after} {installation}");
    }
}

#[test]
fn a_reader_that_lags_behind_the_ring_gets_another_snapshot() {
    let mut events = SimulatedStore::new();
    events.route(1, 1, 1, "");
    let mut board = board(&events);
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&board);
    reader.drain(&board, &mut cursor);
    for epoch in 2..=20 {
        events.route(1, epoch, epoch, "");
        events.deliver_to(&mut board);
    }
    assert_eq!(reader.drain(&board, &mut cursor), NextMessage::Nothing);
    assert_eq!(
        (reader.routes.clone(), reader.snapshots, cursor.snapshot_restarts()),
        (events.expected_routes(), 2, 1)
    );
}

#[test]
fn a_snapshot_that_the_ring_cannot_finish_ends_its_stream() {
    let mut events = SimulatedStore::new();
    for region in 1..=(MAX_ROUTES_PER_MESSAGE as u64 + 1) {
        events.route(region, 1, 1, "");
    }
    let mut board = board(&events);
    let mut cursor = board.begin(ClusterId(0), 0, 0).0;
    message(board.advance(&mut cursor));
    for epoch in 2..=20 {
        events.route(1, epoch, epoch, "");
    }
    events.deliver_to(&mut board);
    assert_eq!(board.advance(&mut cursor), NextMessage::FellBehind);
}

#[test]
fn a_store_that_was_set_back_is_a_snapshot_of_a_lower_revision() {
    let mut events = SimulatedStore::new();
    events.route(1, 1, 1, "");
    let backup = events.clone();
    for epoch in 2..=5 {
        events.route(1, epoch, epoch, "");
    }
    let mut board = board(&events);
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&board);
    reader.drain(&board, &mut cursor);
    assert!(board.install(&keys(), &backup.page()));
    assert_eq!(reader.drain(&board, &mut cursor), NextMessage::Nothing);
    assert_eq!((reader.routes.clone(), reader.snapshots), (backup.expected_routes(), 2));
    assert_eq!(reader.revision, u64::try_from(backup.revision).unwrap());
    // The restored store reuses the same revisions for different changes.
    let mut second = backup.clone();
    second.route(2, 1, 1, "");
    for region in 3..=9 {
        second.route(region, 1, 1, "");
    }
    second.deliver_to(&mut board);
    let (_, beginning) = board.begin(ClusterId(0), events.revision, INSTALLATION);
    assert_eq!(beginning, StreamStart::Snapshot, "who was told of the first ones begins anew");
}

/// Checks that a backup restored at a higher revision is detected by its lower epochs.
#[test]
fn lower_epochs_at_a_higher_revision_are_a_store_that_was_set_back_too() {
    let mut events = SimulatedStore::new();
    events.route(1, 2, 2, "");
    let mut board = board(&events);
    let mut bumped = SimulatedStore::new();
    bumped.route(1, 1, 1, "");
    bumped.revision = 1_000;
    assert!(board.install(&keys(), &bumped.page()));
}

#[test]
fn what_was_missed_is_told_as_changes_when_the_store_is_listed_again() {
    let mut events = SimulatedStore::new();
    for region in 1..=4 {
        events.route(region, 1, 1, "");
    }
    let mut board = board(&events);
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&board);
    reader.drain(&board, &mut cursor);
    let before = events.revision;
    events.drop_route(2);
    events.route(3, 2, 2, "");
    events.route(5, 2, 1, "x");
    events.address(1, "b:1");
    assert!(!board.install(&keys(), &events.page()));
    reader.drain(&board, &mut cursor);
    assert_eq!(
        (reader.routes.clone(), reader.snapshots),
        (events.expected_routes(), 1),
        "no snapshot on a live stream"
    );
    assert_eq!(
        board.begin(ClusterId(0), before, INSTALLATION).1,
        StreamStart::Snapshot,
        "for others it is a gap"
    );
}

#[test]
fn a_new_address_is_a_change_of_each_region_of_its_node() {
    let mut events = SimulatedStore::new();
    events.address(1, "a:1");
    for region in 1..=3 {
        events.route(region, 1 + region % 2, 1, "");
    }
    let mut board = board(&events);
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&board);
    reader.drain(&board, &mut cursor);
    reader.received.clear();
    events.address(1, "b:1");
    events.deliver_to(&mut board);
    reader.drain(&board, &mut cursor);
    assert_eq!(reader.received, [(2, 1)]);
    assert_eq!(reader.routes, events.expected_routes());
    events.address(1, "b:1");
    events.deliver_to(&mut board);
    assert_eq!(reader.drain(&board, &mut cursor), NextMessage::Nothing, "the same address is no news");
}

#[test]
fn a_region_that_goes_and_comes_again_is_told_in_two_messages() {
    let mut events = SimulatedStore::new();
    events.route(1, 1, 1, "");
    let mut board = board(&events);
    let mut reader = Reader::default();
    let mut cursor = reader.connect(&board);
    reader.drain(&board, &mut cursor);
    events.drop_route(1);
    let dropped_at = u64::try_from(events.revision).unwrap();
    events.route(1, 2, 2, "");
    events.deliver_to(&mut board);
    let first = message(board.advance(&mut cursor));
    assert_eq!((first.dropped_region_ids.as_slice(), first.changed.len()), ([1].as_slice(), 0));
    assert_eq!((first.revision, first.complete), (dropped_at, false));
    reader.take(&first);
    reader.drain(&board, &mut cursor);
    assert_eq!(reader.routes, events.expected_routes());
}

#[test]
fn other_clusters_are_not_told() {
    let events = {
        let mut events = SimulatedStore::new();
        events.route(1, 1, 1, "");
        events
    };
    let board = board(&events);
    let mut cursor = board.begin(ClusterId(9), 0, 0).0;
    let first = message(board.advance(&mut cursor));
    assert!(first.complete && first.changed.is_empty());
}

#[test]
fn a_change_that_does_not_follow_is_refused() {
    let mut events = SimulatedStore::new();
    events.route(1, 1, 1, "");
    let mut board = board(&events);
    assert!(board.apply(&keys(), events.after(0)).is_err());
}
