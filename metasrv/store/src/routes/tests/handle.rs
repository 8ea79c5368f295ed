//! Checks that `RouteTable` never serves stale routes without their age. A client waits, gets a snapshot
//! after a proven rollback, or is sent to another replica.

use metasrv_base::clock::VirtualClock;
use metasrv_proto::admin::InstallationRecord;

use super::super::*;
use super::reader::{INSTALLATION, SimulatedStore, keys};
use crate::store::Page;

fn board() -> RouteTable {
    RouteTable::new(keys(), Arc::new(VirtualClock(tokio::time::Instant::now())), Arc::new(Metrics::new()))
}

fn install(board: &RouteTable, page: &Page) {
    let mut load = board.load();
    load.add(&page.records);
    load.finish(page.revision, BootTime::ZERO);
}

fn kept(events: &SimulatedStore) -> RouteTable {
    let board = board();
    install(&board, &events.page());
    board
}

async fn begin(board: &RouteTable, after: i64) -> Result<StreamStart, NotReady> {
    let begun = board.begin(ClusterId(0), unsigned(after), INSTALLATION).await;
    begun.map(|(_, beginning)| beginning)
}

fn events() -> SimulatedStore {
    let mut events = SimulatedStore::new();
    events.route(1, 1, 1, "");
    events
}

#[tokio::test(start_paused = true)]
async fn a_reader_waits_for_a_board_that_has_not_come_as_far() {
    let mut events = events();
    let board = kept(&events);
    events.route(1, 2, 2, "");
    let waiting = tokio::spawn({
        let (board, after) = (board.clone(), events.revision);
        async move { begin(&board, after).await }
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished());
    board.apply(events.after(2)).unwrap();
    assert_eq!(waiting.await.unwrap(), Ok(StreamStart::Resumed));
}

#[tokio::test(start_paused = true)]
async fn a_board_that_lags_behind_sends_its_reader_away() {
    let events = events();
    let board = kept(&events);
    let began = tokio::time::Instant::now();
    assert_eq!(begin(&board, events.revision + 1).await, Err(NotReady::Behind));
    assert_eq!(began.elapsed(), CATCH_UP_TIMEOUT);
}

/// Checks that a rollback is assumed only if a read of the store's revision that started after the client
/// connected shows it.
#[tokio::test(start_paused = true)]
async fn a_revision_that_the_store_has_not_is_a_store_that_was_set_back() {
    let events = events();
    let board = kept(&events);
    let now = || board.shared.clock.now();
    tokio::time::sleep(Duration::from_secs(9)).await;
    board.confirm(events.revision, now());
    tokio::time::sleep(Duration::from_secs(1)).await;
    let waiting = tokio::spawn({
        let (board, after) = (board.clone(), events.revision + 5);
        async move { begin(&board, after).await }
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished(), "the store may have come further since it was read");
    board.confirm(events.revision + 5, now());
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!waiting.is_finished(), "it has: this board lags behind");
    board.confirm(events.revision, now());
    assert_eq!(waiting.await.unwrap(), Ok(StreamStart::Snapshot));
}

#[tokio::test(start_paused = true)]
async fn stale_routes_are_served_with_their_age() {
    let mut events = events();
    events.put(keys().keyspace("orders"), &KeyspaceRecord::default());
    let never_read = board();
    assert_eq!(begin(&never_read, 0).await, Err(NotReady::Disconnected));
    assert_eq!(never_read.keyspaces(None), Err(NotReady::Disconnected));
    let board = kept(&events);
    board.set_watching(false);
    assert_eq!(board.age(), None, "a watch that breaks is replaced");
    assert_eq!(board.locate("other", &[]), Ok(None));
    tokio::time::sleep(Duration::from_secs(7)).await;

    let (mut cursor, _) = board.begin(ClusterId(0), 0, 0).await.unwrap();
    assert!(board.has_updates(&cursor));
    let NextMessage::Message(message) = board.advance(&mut cursor) else { panic!("no snapshot") };
    assert_eq!((message.changed.len(), message.complete, message.age_ms), (1, true, 7_000));
    assert!(!board.has_updates(&cursor));
    assert_eq!(board.keyspaces(Some("orders")).unwrap().age_ms, 7_000);
    assert_eq!(board.locate("orders", &[]).unwrap().unwrap().age_ms, 7_000);
    assert_eq!(board.locate("other", &[]), Err(NotReady::Disconnected), "it may have been created since");
    assert_eq!(begin(&board, events.revision + 1).await, Err(NotReady::Disconnected));

    install(&board, &events.page());
    assert_eq!(board.keyspaces(None).unwrap().age_ms, 0);
    tokio::time::sleep(STALE_AFTER).await;
    board.confirm(events.revision, board.now());
    tokio::time::sleep(STALE_AFTER).await;
    assert_eq!(board.age(), None, "a store without changes only has to answer");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_told_before_the_first_leader_gave_the_installation_its_identity() {
    let board = board();
    install(&board, &Page { records: Vec::new(), revision: 4 });
    let waiting = tokio::spawn({
        let board = board.clone();
        async move { begin(&board, 0).await }
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished());
    let mut events = SimulatedStore::default();
    events.revision = 4;
    let record = InstallationRecord { installation: INSTALLATION, ..Default::default() };
    events.put(keys().installation(), &record);
    install(&board, &events.page());
    assert_eq!(waiting.await.unwrap(), Ok(StreamStart::Snapshot));
}

/// Checks that node updates which change no route do not wake clients.
#[tokio::test]
async fn readers_are_woken_for_routes_and_nothing_else() {
    let mut events = events();
    events.address(1, "a:1");
    let board = kept(&events);
    let mut woken = board.subscribe();
    woken.borrow_and_update();
    events.address(1, "a:1");
    events.address(2, "b:1");
    board.apply(events.after(3)).unwrap();
    assert!(!woken.has_changed().unwrap(), "the same address, and one of a node without regions");
    events.route(1, 2, 2, "");
    board.apply(events.after(5)).unwrap();
    assert!(woken.has_changed().unwrap());
    assert_eq!(board.shared.metrics.route_changes.get(), 1);
    assert_eq!(board.shared.metrics.route_board_revision.get(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_lookup_waits_for_the_first_reading_of_the_store() {
    let board = board();
    let look = async |board: RouteTable| {
        board.wait_until_loaded().await;
        board.locate("orders", &[])
    };
    assert_eq!(look(board.clone()).await, Err(NotReady::Disconnected));
    let waiting = tokio::spawn(look(board.clone()));
    tokio::time::sleep(Duration::from_secs(1)).await;
    install(&board, &events().page());
    assert_eq!(waiting.await.unwrap(), Ok(None));
}
