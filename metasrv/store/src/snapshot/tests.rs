//! Checks which records a snapshot includes and omits.

use metasrv_core::election::LeaseId;
use metasrv_core::id::RegionId;
use metasrv_proto::admin::{CandidateRecord, CounterRecord, PlacementRecord, RouteRecord};

use super::*;
use crate::store::memory::MemoryStore;

#[tokio::test]
async fn a_snapshot_has_everything_under_its_prefix_but_candidates() {
    let (store, keys) = (MemoryStore::default(), Keys::new("/m"));
    let empty = Snapshot::take(&store, "/m", "memory").await;
    assert_eq!(empty, Err(TakeError::Empty("/m".to_owned())));
    store.put(keys.candidate(LeaseId(7)), record::encode(&CandidateRecord::default())).await;
    store.put(keys.term_current(), record::encode(&CounterRecord { value: 3 })).await;
    store
        .put(keys.region(RegionId(4)), record::encode(&RouteRecord { epoch: 9, ..Default::default() }))
        .await;
    let named = InstallationRecord { installation: 5, created_at_ms: 1, ..Default::default() };
    store.put(keys.installation(), record::encode(&named)).await;
    store.put(Keys::new("/m2").installation(), Vec::new()).await;
    let snapshot = Snapshot::take(&store, "/m", "memory").await.expect("there is something");
    let names: Vec<&str> = snapshot.records.iter().map(|saved| saved.key.as_str()).collect();
    assert_eq!(names, ["installation", "region/00000000000000000004", "term/current"]);
    let header = &snapshot.header;
    assert_eq!((header.installation, header.revision, header.records()), (5, 5, 3));
    assert_eq!(
        (header.high_water_marks, header.count("region")),
        (HighWaterMarks { term: 3, epoch: 9, region: 4 }, 1)
    );
    assert!(snapshot.check().findings.iter().any(|finding| finding.key.contains("sequence/region")));

    store.put(keys.restore_mark(), Vec::new()).await;
    assert_eq!(Snapshot::take(&store, "/m", "memory").await, Err(TakeError::Restoring));
}

#[test]
fn only_a_later_state_of_the_same_installation_supersedes_a_snapshot() {
    let header = |installation, source: &str, revision, term, region| Header {
        installation,
        source: source.to_owned(),
        revision,
        high_water_marks: HighWaterMarks { term, epoch: 1, region },
        ..Header::default()
    };
    let earlier = header(7, "etcd", 100, 5, 20);
    let later_state = Err(NotSuperseded::LaterState);
    for (new, expected) in [
        (earlier.clone(), Ok(())),
        (header(7, "etcd", 101, 6, 21), Ok(())),
        (header(7, "other etcd", 3, 6, 20), Ok(())),
        (header(7, "etcd", 3, 5 + RESTORE_TERM_MARGIN, 21), Ok(())),
        (header(7, "etcd", 99, 6, 20), later_state),
        (header(7, "etcd", 101, 4, 20), later_state),
        (header(7, "etcd", 101, 6, 19), later_state),
        (header(8, "etcd", 101, 6, 21), Err(NotSuperseded::OtherInstallation { saved: 7, stored: 8 })),
    ] {
        assert_eq!(new.check_supersedes(&earlier), expected, "{new:?}");
    }
    assert!(Header::default().check_supersedes(&Header::default()).is_err(), "0 identifies nothing");
}

/// Restores a snapshot over a store whose placements have changed since.
#[tokio::test(start_paused = true)]
async fn a_restore_brings_back_the_saved_placements_and_deletes_newer_ones() {
    let (store, keys) = (MemoryStore::default(), Keys::new("/m"));
    let placement = |node_ids| record::encode(&PlacementRecord { node_ids, followers: 1, term: 0 });
    store.put(keys.placement(RegionId(4)), placement(vec![1, 2])).await;
    let snapshot = Snapshot::take(&store, "/m", "memory").await.unwrap();
    assert_eq!((snapshot.header.count("placement"), snapshot.check().findings), (1, Vec::new()));
    for region in [4, 5] {
        store.put(keys.placement(RegionId(region)), placement(vec![1, 3])).await;
    }
    let restore = restore::Restore {
        store: &store,
        keys: &keys,
        guard: restore::Guard::Lock,
        snapshot: &snapshot,
        digest: Default::default(),
        replace: true,
        given_up: None,
        least_wait: std::time::Duration::ZERO,
        reason: "",
        progress: &|_| {},
    };
    restore.run().await.unwrap();
    let restored = store.list(&keys.placements()).await.unwrap().records;
    let restored: Vec<_> = restored.into_iter().map(|record| (record.key, record.value)).collect();
    assert_eq!(restored, [(keys.placement(RegionId(4)), placement(vec![1, 2]))]);
}
