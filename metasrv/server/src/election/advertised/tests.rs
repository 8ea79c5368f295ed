//! Tests that duplicate replicas are reported, and that a restarted replica is not mistaken for a duplicate.
//!
//! `tests/tests/advertised.rs` tests the check of the advertised address with real processes.

use metasrv_base::clock::VirtualClock;

use super::*;

fn member(name: &str, addr: &str, started_at_ms: u64) -> CandidateRecord {
    let (name, addr) = (name.to_owned(), addr.to_owned());
    CandidateRecord { name, addr, started_at_ms, election_ttl_ms: 5_000, ..CandidateRecord::default() }
}

fn subjects(members: &[CandidateRecord]) -> Vec<String> {
    find_duplicates(members).into_iter().map(|double| double.subject).collect()
}

#[test]
fn one_name_and_one_address_are_found_and_one_process_is_one() {
    let others = [member("a", "a:1", 1), member("b", "b:1", 1), member("c", "c:1", 1)];
    assert_eq!(subjects(&others), Vec::<String>::new());
    assert_eq!(
        subjects(&[member("a", "a:1", 1), member("a", "a:1", 1)]),
        Vec::<String>::new(),
        "an old lease"
    );
    assert_eq!(subjects(&[member("a", "a:1", 1), member("a", "b:1", 1)]), ["a"]);
    assert_eq!(subjects(&[member("a", "127.0.0.1:1", 1), member("b", "127.0.0.1:1", 1)]), ["127.0.0.1:1"]);
    assert_eq!(subjects(&[member("a", "a:1", 1), member("a", "a:1", 2)]), ["a", "a:1"]);
}

/// Checks that a duplicate is reported only after two election TTLs, by which time the key of a killed
/// process would have expired.
#[tokio::test(start_paused = true)]
async fn a_double_is_told_once_it_outlives_the_lease_of_a_dead_process() {
    let clock = Arc::new(VirtualClock(tokio::time::Instant::now()));
    let advertised = AdvertisedAddress::new("a:1", clock.clone(), Arc::new(Metrics::new()));
    let members = [member("a", "a:1", 1), member("a", "a:1", 2)];
    let mut known = BTreeMap::new();
    let found = || advertised.metrics.found.current(clock.now()).len();
    for _ in 0..10 {
        advertised.report_duplicates(&members, &mut known);
        assert_eq!(found(), 0);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    advertised.report_duplicates(&members, &mut known);
    assert_eq!(found(), 3, "the name, and the address for both its reasons");
    advertised.report_duplicates(&members[..1], &mut known);
    assert!(known.is_empty(), "it counts from the beginning the next time");
}
