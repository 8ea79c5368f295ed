//! Tests of the comparison between a snapshot and a storage.

use proptest::prelude::*;

use super::Owner::{GivenUpBy, Saved, Stored};
use super::*;

fn claims(all: &[(u64, u64, &str, &str)]) -> Vec<Claim> {
    let claim = |&(region, epoch, start, end): &(u64, u64, &str, &str)| {
        Claim::new(RegionId(region), Epoch(epoch), Span::new(start.as_bytes(), end.as_bytes()))
    };
    all.iter().map(claim).collect()
}

fn owners(saved: &[(u64, u64, &str, &str)], stored: &[(u64, u64, &str, &str)]) -> Vec<(String, Owner)> {
    let parts = plan(&claims(saved), &claims(stored));
    let text = |span: &Span| format!("{}..{}", span.start.escape_ascii(), span.end.escape_ascii());
    parts.iter().map(|part| (text(&part.span), part.owner)).collect()
}

fn part(span: &str, owner: fn(RegionId) -> Owner, region: u64) -> (String, Owner) {
    (span.to_owned(), owner(RegionId(region)))
}

#[test]
fn a_later_split_or_merge_is_adopted() {
    let split = [(1, 1, "", ""), (1, 2, "", "m"), (2, 2, "m", "")];
    assert_eq!(owners(&[(1, 1, "", "")], &split), [part("..m", Stored, 1), part("m..", Stored, 2)]);
    let merged = [(1, 3, "", ""), (2, 2, "m", "")];
    assert_eq!(owners(&[(1, 2, "", "m"), (2, 2, "m", "")], &merged), [part("..", Stored, 1)]);
}

#[test]
fn a_split_is_adopted_before_the_parent_has_reopened() {
    let stored = [(1, 1, "", ""), (2, 2, "m", "")];
    assert_eq!(owners(&[(1, 1, "", "")], &stored), [part("..m", Stored, 1), part("m..", Stored, 2)]);
}

#[test]
fn the_snapshot_stands_where_the_storage_knows_nothing_newer() {
    let saved = [(1, 2, "", "m"), (2, 2, "m", "")];
    assert_eq!(owners(&saved, &[]), [part("..m", Saved, 1), part("m..", Saved, 2)]);
    let unfinished = [(1, 1, "", ""), (1, 2, "", "m")];
    assert_eq!(owners(&saved, &unfinished), [part("..m", Stored, 1), part("m..", Saved, 2)]);
}

#[test]
fn keys_whose_next_region_is_missing_are_held() {
    let held = [part("..m", Stored, 1), part("m..", GivenUpBy, 1)];
    assert_eq!(owners(&[(1, 1, "", "")], &[(1, 1, "", ""), (1, 2, "", "m")]), held);
    assert_eq!(owners(&[(1, 1, "", "")], &[(1, 2, "", "m")]), held);
    // Region 2 was merged away. Its old record must not stand in for the missing region.
    let stored = [(2, 1, "m", ""), (1, 2, "", ""), (1, 3, "", "m")];
    assert_eq!(owners(&[(1, 1, "", "m"), (2, 1, "m", "")], &stored), held);
}

#[test]
fn only_the_given_routes_are_planned() {
    let stored = [(1, 1, "", ""), (1, 9, "", "f"), (3, 2, "f", "m"), (4, 9, "m", "")];
    assert_eq!(owners(&[(7, 1, "f", "m")], &stored), [part("f..m", Stored, 3)]);
}

/// Returns a region that the snapshot has under epoch 5. `listed` is its epoch, that of its range, and its flag.
fn candidate(region: u64, listed: Option<(u64, Option<u64>, bool)>) -> Candidate {
    let listed = listed.map(|(epoch, recorded, has_unrecorded_writes)| Listed {
        epoch: Epoch(epoch),
        recorded: recorded.map(Epoch),
        has_unrecorded_writes,
    });
    Candidate { region: RegionId(region), saved: Epoch(5), is_first: region == 1, is_expected: true, listed }
}

#[test]
fn only_regions_that_can_be_wrong_are_doubted() {
    let (unrecorded, fenced) = (Some(Doubt::Unrecorded(RegionId(1))), Some(Doubt::Fenced));
    let current = Some((7, Some(7), false));
    for (first, second, has_unknown_taker, expected) in [
        (current, current, true, [None, None]),
        // Nobody has opened the regions since the snapshot.
        (Some((5, None, true)), Some((5, None, false)), true, [None, None]),
        (Some((6, None, false)), Some((5, None, false)), false, [unrecorded, unrecorded]),
        (Some((6, Some(5), true)), current, false, [unrecorded, unrecorded]),
        // A drop also raises the epochs.
        (Some((6, Some(5), false)), Some((6, Some(5), false)), false, [None, None]),
        (current, Some((6, Some(5), false)), false, [None, fenced]),
        (Some((6, Some(5), false)), current, true, [fenced, None]),
        (None, current, false, [Some(Doubt::Missing), None]),
        (None, Some((6, Some(5), false)), false, [Some(Doubt::Missing), fenced]),
    ] {
        let candidates = [candidate(1, first), candidate(2, second)];
        assert_eq!(doubts(&candidates, has_unknown_taker), expected, "{candidates:?}, {has_unknown_taker}");
    }
    assert_eq!(doubts(&[Candidate { is_expected: false, ..candidate(1, None) }], true), [None]);
}

/// A keyspace that is split and merged, and the storage's records of it.
struct History {
    routes: Vec<Claim>,
    stored: Vec<Claim>,
}

impl History {
    /// Splits at `key`, or merges there if a region begins at it.
    fn toggle(&mut self, key: u8) {
        let key = [key];
        let at = self.routes.iter().position(|route| route.span.contains(&key)).unwrap();
        let route = self.routes[at].clone();
        if route.span.start == key {
            self.routes.remove(at);
            let left = &mut self.routes[at - 1];
            (left.epoch, left.span.end) = (left.epoch.max(route.epoch).next(), route.span.end);
            self.stored.push(left.clone());
        } else {
            let region = RegionId(u64::try_from(self.stored.len()).unwrap() + 1);
            let epoch = route.epoch.next();
            self.routes[at] = Claim::new(route.region, epoch, Span::new(&route.span.start, &key));
            self.routes.insert(at + 1, Claim::new(region, epoch, Span::new(&key, &route.span.end)));
            self.stored.extend_from_slice(&self.routes[at..=at + 1]);
        }
    }
}

fn division(routes: &[Claim]) -> BTreeMap<Vec<u8>, RegionId> {
    routes.iter().map(|route| (route.span.start.clone(), route.region)).collect()
}

proptest! {
    /// Checks that a region without a doubt has the latest values of its keys, if the storage stops recording ranges at any
    /// moment, or if its listing ends early.
    #[test]
    fn incomplete_records_never_route_a_key_to_an_outdated_region(
        before in prop::collection::vec(1..8_u8, 0..8),
        after in prop::collection::vec(1..8_u8, 0..12),
        (stops_recording, limit) in (any::<bool>(), 0..24_usize),
    ) {
        let first = claims(&[(1, 1, "", "")]);
        let mut history = History { routes: first.clone(), stored: first };
        before.into_iter().for_each(|key| history.toggle(key));
        let (saved, last_saved_id) = (history.routes.clone(), history.stored.len() as u64);
        let mut fences = BTreeMap::new();
        for key in after {
            let merged = history.routes.iter().find(|route| route.span.start == [key]).map(|route| route.region);
            history.toggle(key);
            fences.extend(merged.zip(history.stored.last().map(|taker| taker.epoch)));
        }
        let (recorded, last_listed) = if stops_recording { (limit, u64::MAX) } else { (usize::MAX, limit as u64) };
        let (mut listing, mut stored) = (BTreeMap::new(), Vec::new());
        for (index, claim) in history.stored.iter().enumerate().filter(|(_, it)| it.region.0 <= last_listed) {
            let newest = listing.get(&claim.region).and_then(|known: &Listed| known.recorded);
            let is_recorded = index < recorded;
            let epoch = fences.get(&claim.region).copied().unwrap_or(claim.epoch);
            let recorded = if is_recorded { Some(claim.epoch) } else { newest };
            listing.insert(claim.region, Listed { epoch, recorded, has_unrecorded_writes: !is_recorded });
            stored.extend(is_recorded.then(|| claim.clone()));
        }

        let (served, given_up): (Vec<Part>, Vec<Part>) =
            plan(&saved, &stored).into_iter().partition(|part| part.owner.region().is_some());
        let candidate = |part: &Part| {
            let route = saved.iter().find(|route| route.span.contains(&part.span.start)).unwrap();
            let region = part.owner.source();
            let (is_first, listed) = (part.span.start.is_empty(), listing.get(&region).copied());
            Candidate { region, saved: route.epoch, is_first, is_expected: true, listed }
        };
        let has_stray = listing.iter().any(|(id, it)| id.0 > last_saved_id && it.recorded.is_none());
        let doubts = doubts(&served.iter().map(candidate).collect::<Vec<_>>(), has_stray || !given_up.is_empty());
        for (part, _) in served.iter().zip(&doubts).filter(|(_, doubt)| doubt.is_none()) {
            for key in (0..9).filter(|key| part.span.contains(&[*key])) {
                let latest = history.routes.iter().find(|route| route.span.contains(&[key])).unwrap();
                prop_assert_eq!(part.owner.source(), latest.region, "key {}", key);
            }
        }
        if stored == history.stored {
            prop_assert!(given_up.is_empty() && doubts.iter().all(Option::is_none));
        }
    }

    /// Checks that recovery from any snapshot reaches the latest partition, even if the leader changes after
    /// any step.
    #[test]
    fn any_history_is_recovered(
        before in prop::collection::vec(1..8_u8, 0..8),
        after in prop::collection::vec(1..8_u8, 0..16),
    ) {
        let first = claims(&[(1, 1, "", "")]);
        let mut history = History { routes: first.clone(), stored: first };
        before.into_iter().for_each(|key| history.toggle(key));
        let mut routes = history.routes.clone();
        after.into_iter().for_each(|key| history.toggle(key));
        let wanted: Vec<Part> =
            history.routes.iter().map(|route| Part { span: route.span.clone(), owner: Stored(route.region) }).collect();

        prop_assert_eq!(&plan(&routes, &history.stored), &wanted);
        for step in steps(&division(&routes), &division(&history.routes)) {
            let (Step::Insert(key, _) | Step::Remove(key)) = &step;
            let at = routes.iter().position(|route| route.span.contains(key)).unwrap();
            let cut = routes[at].clone();
            match &step {
                Step::Insert(_, region) if cut.span.start == *key => routes[at].region = *region,
                Step::Insert(_, region) => {
                    routes[at].span.end.clone_from(key);
                    routes.insert(at + 1, Claim::new(*region, cut.epoch, Span::new(key, &cut.span.end)));
                }
                Step::Remove(_) => routes[at - 1].span.end = routes.remove(at).span.end,
            }
            prop_assert_eq!(&plan(&routes, &history.stored), &wanted);
        }
        prop_assert_eq!(division(&routes), division(&history.routes));
    }
}
