//! Plans for storages that are built by hand.

use metasrv_proto::admin::{RegionOutcome, StoredRange};

use super::*;

/// Takes the id, keyspace, epoch and bounds of each region.
fn storage(id: &str, regions: &[(u64, u64, u64, &str, &str)], catalog: &[&str]) -> StorageContent {
    let stored = |&(region_id, keyspace_id, epoch, start, end): &(u64, u64, u64, &str, &str)| {
        let range = Some(KeyRange { keyspace_id, start: start.into(), end: end.into(), hashed: false });
        let stored_ranges = vec![StoredRange { epoch, range }];
        (
            RegionId(region_id),
            RegionOutcome { region_id, storage_epoch: epoch, stored_ranges, ..Default::default() },
        )
    };
    StorageContent {
        id: id.to_owned(),
        listing: regions.iter().map(stored).collect(),
        catalog: catalog.iter().map(|entry| (*entry).to_owned()).collect(),
        ..StorageContent::default()
    }
}

/// Returns `NAME:ACTION` for each keyspace.
fn actions(contents: &[StorageContent], known: &Metadata, request: &RecoverRequest) -> Vec<String> {
    let rows = plan(contents, known, request).unwrap().response.keyspaces;
    rows.iter().map(|row| format!("{}:{}", row.name, row.action)).collect()
}

fn naming(id: u64, name: &str) -> RecoverRequest {
    RecoverRequest { names: [(id, name.to_owned())].into(), ..RecoverRequest::default() }
}

#[test]
fn a_keyspace_needs_a_free_name_and_stays_dropped_unless_it_is_named() {
    let regions = [1, 2, 3, 4].map(|id| (id, id, 1, "", ""));
    let contents = [storage("s", &regions, &["1-name-1-a", "1-name-2-a", "1-name-3-c", "1-dropped-3-1001"])];
    let planned = |request| actions(&contents, &Metadata::default(), &request);
    assert_eq!(planned(RecoverRequest::default()), [":blocked", "a:blocked", "a:recover", "c:dropped"]);
    assert_eq!(planned(naming(4, "d")), ["a:blocked", "a:recover", "c:dropped", "d:recover"]);
    assert_eq!(planned(naming(3, "c")), [":blocked", "a:blocked", "a:recover", "c:recover"]);
    for request in [naming(9, "a"), naming(1, "no name")] {
        assert!(plan(&contents, &Metadata::default(), &request).is_err());
    }
}

#[test]
fn a_gap_and_two_copies_need_a_decision() {
    let (left, right) =
        (storage("l", &[(1, 1, 1, "", "m")], &["1-name-1-a"]), storage("r", &[(2, 1, 1, "m", "")], &[]));
    let planned = |contents: &[StorageContent], allow_gaps| {
        actions(contents, &Metadata::default(), &RecoverRequest { allow_gaps, ..RecoverRequest::default() })
    };
    assert_eq!(planned(std::slice::from_ref(&left), false), ["a:blocked"]);
    assert_eq!(planned(std::slice::from_ref(&left), true), ["a:recover"]);
    assert_eq!(planned(&[left.clone(), right.clone()], false), ["a:recover"]);
    assert_eq!(
        planned(&[StorageContent { id: "copy".to_owned(), ..left.clone() }, left, right], true),
        ["a:blocked"]
    );
}

#[test]
fn a_store_that_was_never_restored_knows_its_drops() {
    let contents = [storage("s", &[(1, 1, 1, "", "")], &["1-name-1-a"])];
    let known = Metadata { complete_region_id: 1, ..Metadata::default() };
    assert_eq!(actions(&contents, &known, &RecoverRequest::default()), ["a:dropped"]);
}

#[test]
fn the_regions_of_an_unbound_storage_are_not_taken_for_new_or_dropped_ones() {
    let contents = [storage("s", &[(1, 1, 1, "", "")], &["1-name-1-a", UNBOUND])];
    let mut known = Metadata { complete_region_id: 1, ..Metadata::default() };
    assert_eq!(actions(&contents, &known, &RecoverRequest::default()), ["a:recover"]);
    known.keyspaces.insert(1, "new".to_owned());
    for (epoch, is_refused) in [(3, true), (1_000_002, false)] {
        let route = KnownRoute {
            storage: "s".into(),
            keyspace: Some(1),
            epoch: Epoch(epoch),
            served: Epoch(0),
            is_behind: false,
        };
        known.routes.insert(RegionId(1), route);
        let refusal =
            plan(&contents, &known, &RecoverRequest::default()).err().map(|error| error.to_string());
        assert_eq!(refusal.is_some_and(|why| why.contains("keyspace new")), is_refused, "{epoch}");
    }
}

#[test]
fn a_storage_is_adopted_only_if_it_is_behind_or_replaces_an_absent_one() {
    let adoptions = |stored: &str, served: u64, reachable: &[&str]| {
        let route = KnownRoute {
            storage: "s".into(),
            keyspace: Some(1),
            epoch: Epoch(6),
            served: Epoch(served),
            is_behind: false,
        };
        let known = Metadata {
            keyspaces: [(1, "a".to_owned())].into(),
            routes: [(RegionId(1), route)].into(),
            reachable: reachable.iter().map(|id| (*id).into()).collect(),
            complete_region_id: 1,
        };
        let plan =
            plan(&[storage(stored, &[(1, 1, 5, "", "")], &[])], &known, &RecoverRequest::default()).unwrap();
        plan.rebuild.adoptions.into_values().collect::<String>()
    };
    assert_eq!([adoptions("s", 5, &["s"]), adoptions("s", 6, &["s"])], ["", "s"]);
    assert_eq!([adoptions("copy", 5, &["copy"]), adoptions("copy", 5, &["copy", "s"])], ["copy", ""]);
}

#[test]
fn many_regions_come_back_in_one_transaction() {
    let bounds: Vec<String> =
        (0..=1_000).map(|it| if it % 1_000 == 0 { String::new() } else { format!("{it:04}") }).collect();
    let regions: Vec<_> =
        bounds.windows(2).zip(1..).map(|(pair, id)| (id, 1, 1, &*pair[0], &*pair[1])).collect();
    let contents = [storage("s", &regions, &[])];
    let routes = stored_keyspaces(&contents)[&1].first_routes();
    assert!(routes.len() <= MAX_FIRST_ROUTES && routes.last().unwrap().span.end.is_empty());
    assert!(routes.windows(2).all(|pair| pair[0].span.end == pair[1].span.start));
}
