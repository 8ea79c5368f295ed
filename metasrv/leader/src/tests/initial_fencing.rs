//! Tests that `initial-fencing` applies to a new installation only, and only if the ordinary switch would.

use std::sync::Arc;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CandidateRecord, EventsRecord, FencingRecord};
use metasrv_store::schema::record::{decode, encode};
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Store as _};

use crate::testing::{candidate, keys, routes, win, write};
use crate::{Candidate, FencingMode};

/// Starts a term on a new replica, and returns its fencing mode.
async fn lead(store: &Arc<MemoryStore>, initial_fencing: bool) -> FencingMode {
    let prepared = win(store, Candidate { initial_fencing, ..candidate(store) }).await.unwrap();
    prepared.lead(BootTime::ZERO).leader.fencing().state()
}

async fn events(store: &MemoryStore) -> Vec<(String, String)> {
    let entries = store.list(&keys().timeline()).await.unwrap().records;
    let events = entries.iter().flat_map(|entry| decode::<EventsRecord>(entry).unwrap().events);
    events.map(|event| (event.kind, event.why)).collect()
}

#[tokio::test(start_paused = true)]
async fn one_transaction_creates_the_installation_and_the_fencing_record() {
    let store = Arc::new(MemoryStore::default());
    // The first leader dies right after its first transaction.
    drop(win(&store, Candidate { initial_fencing: true, ..candidate(&store) }).await.unwrap());
    let installation = store.get(&keys().installation()).await.unwrap().unwrap();
    let fencing = store.get(&keys().fencing()).await.unwrap().unwrap();
    assert_eq!(fencing.mod_revision, installation.mod_revision);
    assert!(!decode::<FencingRecord>(&fencing).unwrap().ends);
    assert_eq!(lead(&store, false).await, FencingMode::On);
    assert_eq!(lead(&store, true).await, FencingMode::On);
    let events = events(&store).await;
    assert!(matches!(&events[..], [(kind, _)] if kind == "fencing_on"), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn a_store_with_routes_is_not_new_even_without_an_installation() {
    let store = Arc::new(MemoryStore::default());
    routes(&store, 1, 1..3).await;
    assert_eq!(lead(&store, true).await, FencingMode::Off);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_installation_record_does_not_switch_fencing_on() {
    let store = Arc::new(MemoryStore::default());
    assert_eq!(lead(&store, false).await, FencingMode::Off);
    write(&store, Change::Delete { key: keys().installation() }).await;
    assert_eq!(lead(&store, true).await, FencingMode::Off);
}

#[tokio::test(start_paused = true)]
async fn another_replica_in_the_election_is_no_metadata() {
    let store = Arc::new(MemoryStore::default());
    let other = CandidateRecord { name: "m2".to_owned(), ..CandidateRecord::default() };
    write(&store, Change::Put { key: format!("{}/1f", keys().election()), value: encode(&other) }).await;
    assert_eq!(lead(&store, true).await, FencingMode::On);
}
