//! Tests that a replica which knows an installation does not mistake an emptied store for a new one.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::{CONDITION_TTL, Kind};
use metasrv_core::id::Fence;
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CandidateRecord, CounterRecord, InstallationRecord};
use metasrv_store::installation::*;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Store, Txn};

use crate::{Candidate, TakeoverError, take_over};

fn keys() -> Keys {
    Keys::new("/m")
}

async fn change(store: &MemoryStore, change: Change) {
    store.commit(Txn { compares: Vec::new(), changes: vec![change] }).await.expect("it is taken");
}

fn replica(store: &Arc<MemoryStore>, asked: InstallationMode) -> Candidate {
    let record = CandidateRecord { name: "m1".to_owned(), ..CandidateRecord::default() };
    let fresh = Candidate::fresh(record, Arc::clone(store) as Arc<dyn Store>, keys());
    let installations = InstallationTracker::new(&keys(), fresh.clock.clone(), fresh.metrics.clone(), asked);
    Candidate { installations: Arc::new(installations), ..fresh }
}

/// Begins a term and returns the id of the replica's installation.
async fn begin_term(store: &Arc<MemoryStore>, replica: &Candidate) -> Result<u64, TakeoverError> {
    let key = keys().embedded_fence();
    change(store, Change::Delete { key: key.clone() }).await;
    change(store, Change::Put { key: key.clone(), value: record::encode(&replica.record) }).await;
    let create_revision = store.get(&key).await.expect("it is read").map_or(0, |key| key.create_revision);
    let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
    take_over(replica.clone(), Fence { key, create_revision }, lease, None).await?;
    Ok(replica.installations.known_id())
}

async fn region(store: &MemoryStore) {
    let counter = record::encode(&CounterRecord { value: 1 });
    change(store, Change::Put { key: keys().region_sequence(), value: counter }).await;
}

fn condition_kinds(replica: &Candidate) -> Vec<Kind> {
    let found = replica.metrics.found.current(replica.clock.now());
    found.into_iter().map(|condition| condition.kind).collect()
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_seen_an_installation_creates_no_other() {
    let (first, emptied) = (Arc::new(MemoryStore::default()), Arc::new(MemoryStore::default()));
    let known = replica(&first, InstallationMode::Normal);
    let installation = begin_term(&first, &known).await.expect("a new store needs nobody's word");
    let known = Candidate { store: Arc::clone(&emptied) as Arc<dyn Store>, ..known };
    let error = begin_term(&emptied, &known).await.expect_err("it was emptied").to_string();
    for part in [format!("{installation:016x}"), "snapshot restore".to_owned(), "#give-up-data".to_owned()] {
        assert!(error.contains(&part), "{part}: {error}");
    }
    assert_eq!(condition_kinds(&known), [Kind::InstallationMissing]);
    assert!(known.installations.check_health().is_err());
    assert_eq!(emptied.get(&keys().installation()).await, Ok(None));

    // A fresh replica with no history creates a new installation in the emptied store.
    let fresh = replica(&emptied, InstallationMode::Normal);
    let young = begin_term(&emptied, &fresh).await.expect("it cannot know");
    assert!(begin_term(&emptied, &known).await.is_err(), "a young one proves nothing");
    region(&emptied).await;
    assert_eq!(begin_term(&emptied, &known).await.expect("it has regions"), young);
    assert!(known.installations.check_health().is_ok() && condition_kinds(&known).is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_operators_word_holds_once_and_for_all_replicas() {
    let store = Arc::new(MemoryStore::default());
    let known = replica(&store, InstallationMode::Normal);
    known.installations.adopt(7, true);
    let asked = replica(&store, InstallationMode::CreateNew);
    let new = begin_term(&store, &asked).await.expect("somebody asked for it");
    assert_eq!(begin_term(&store, &known).await.expect("somebody asked for it"), new);

    let emptied = Arc::new(MemoryStore::default());
    let again = Candidate { store: Arc::clone(&emptied) as Arc<dyn Store>, ..asked };
    assert!(matches!(begin_term(&emptied, &again).await, Err(TakeoverError::InstallationMissing(_))));

    // Requesting a new installation confirms an unconfirmed one and keeps its id, which nodes may already
    // have received.
    let young =
        begin_term(&emptied, &replica(&emptied, InstallationMode::Normal)).await.expect("a new store");
    let asked = replica(&emptied, InstallationMode::CreateNew);
    assert_eq!(begin_term(&emptied, &asked).await.expect("it is there"), young);
    asked.installations.report_foreign_peer("datanode-1", 7, young);
    assert_eq!(asked.installations.dispute(), None);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_built_upon_a_young_installation_while_others_belong_to_another() {
    let store = Arc::new(MemoryStore::default());
    let replica = replica(&store, InstallationMode::Normal);
    let young = begin_term(&store, &replica).await.expect("a new store");
    let installations = &replica.installations;
    assert_eq!(installations.dispute(), None);
    installations.report_foreign_peer("datanode-1", 7, young);
    let why = installations.dispute().expect("datanode-1 may be right");
    assert!(why.contains("datanode-1") && why.contains("0000000000000007"), "{why}");
    assert_eq!(condition_kinds(&replica), [Kind::OtherInstallation, Kind::InstallationMissing]);
    tokio::time::sleep(CONDITION_TTL).await;
    assert_eq!(installations.dispute(), None, "nobody comes any more");

    installations.mark_settled();
    installations.report_foreign_peer("datanode-1", 7, young);
    assert_eq!(installations.dispute(), None, "it has a region");
    assert_eq!(condition_kinds(&replica), [Kind::OtherInstallation], "and that one is refused");
}

/// Checks that a replica that never leads also notices when the store is emptied and restored.
#[tokio::test(start_paused = true)]
async fn a_follower_notices_that_the_store_was_emptied() {
    let store = Arc::new(MemoryStore::default());
    let follower = replica(&store, InstallationMode::Normal);
    let look =
        async || follower.installations.check_store(store.as_ref(), &keys()).await.expect("it is read");
    look().await;
    assert_eq!((follower.installations.known_id(), condition_kinds(&follower)), (0, vec![]));
    let record = InstallationRecord { installation: 7, ..InstallationRecord::default() };
    let put = Change::Put { key: keys().installation(), value: record::encode(&record) };
    change(&store, put.clone()).await;
    look().await;
    assert_eq!(follower.installations.known_id(), 7);
    change(&store, Change::Delete { key: keys().installation() }).await;
    look().await;
    assert_eq!(condition_kinds(&follower), [Kind::InstallationMissing]);
    change(&store, put).await;
    look().await;
    assert_eq!(condition_kinds(&follower), []);
}

/// Checks that a replica that knows the installation id repairs a corrupt installation record.
#[tokio::test(start_paused = true)]
async fn garbage_in_its_place_is_written_over_by_a_replica_that_knows_it() {
    let store = Arc::new(MemoryStore::default());
    let known = replica(&store, InstallationMode::Normal);
    let installation = begin_term(&store, &known).await.expect("it is new");
    region(&store).await;
    change(&store, Change::Put { key: keys().installation(), value: b"garbage".to_vec() }).await;
    let fresh = replica(&store, InstallationMode::CreateNew);
    let error = begin_term(&store, &fresh).await.expect_err("it cannot know").to_string();
    assert!(error.contains("a corrupt installation record"), "{error}");
    assert_eq!(begin_term(&store, &known).await.expect("it knows"), installation);
    assert_eq!(begin_term(&store, &fresh).await.expect("it is written again"), installation);
}
