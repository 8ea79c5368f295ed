//! Tests of the comparison between a route and the records of a storage.

use std::collections::BTreeMap;
use std::ops::Range;

use proptest::prelude::*;

use super::*;

/// The keys of the model are the bytes below this one.
const KEYS: u8 = 6;

fn keys(range: &Range<u8>) -> Keys {
    let bound = |key: u8| if key == 0 || key == KEYS { Vec::new() } else { vec![key] };
    Keys { keyspace: 1, hashed: false, span: Span::new(&bound(range.start), &bound(range.end)) }
}

#[derive(Clone, Debug)]
struct Route {
    id: u64,
    epoch: u64,
    range_epoch: u64,
    keys: Range<u8>,
    /// The source, epoch and keys of the take-over.
    part: Option<(u64, u64, Range<u8>)>,
    is_open: bool,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Open,
    /// An open that ends after it has claimed the region and fenced its source.
    Crash,
    Restart,
    Split(u8),
    Merge,
    Undo,
}

/// A leader that changes ranges as metasrv does, and a storage that copies the keys of a take-over.
#[derive(Clone, Debug)]
struct World {
    routes: Vec<Route>,
    last_id: u64,
    records: BTreeMap<u64, Recorded>,
    /// The version of each key that each region has.
    values: BTreeMap<(u64, u8), u32>,
    /// The newest version of each key, and the region that has written it.
    newest: BTreeMap<u8, (u32, u64)>,
    /// Whether the storage forgets a range once all its keys have newer records.
    prunes: bool,
    /// Whether the leader sends range epochs, as release 0.1.4 does not.
    names_range_epochs: bool,
}

impl World {
    fn new(prunes: bool, names_range_epochs: bool) -> World {
        let route = |id, keys| Route { id, epoch: 1, range_epoch: 1, keys, part: None, is_open: false };
        World {
            routes: vec![route(1, 0..3), route(2, 3..KEYS)],
            last_id: 2,
            records: BTreeMap::new(),
            values: BTreeMap::new(),
            newest: BTreeMap::new(),
            prunes,
            names_range_epochs,
        }
    }

    fn record(&self, id: u64) -> Recorded {
        self.records.get(&id).cloned().unwrap_or_default()
    }

    fn fits(&self, route: &Route) -> Result<(), Misfit> {
        let wanted = RequestedOpen {
            region: RegionId(route.id),
            epoch: Epoch(route.epoch),
            keys: Some(keys(&route.keys)),
            range_epoch: Epoch(if self.names_range_epochs { route.range_epoch } else { route.epoch }),
            created_at_ms: None,
            take_over: route.part.as_ref().map(|(source, epoch, moved)| TakeOver {
                source: RegionId(*source),
                epoch: Epoch(*epoch),
                keys: keys(moved),
                source_served: Epoch(0),
            }),
        };
        let own = self.record(route.id);
        let source = pending_source(&wanted, &own).map(|source| self.record(source.0)).unwrap_or_default();
        for suspicion in check(&wanted, &own, &source)? {
            self.records.iter().try_for_each(|(id, other)| suspicion.check(RegionId(*id), other))?;
        }
        Ok(())
    }

    fn fence(&mut self, id: u64, epoch: u64) {
        let record = self.records.entry(id).or_default();
        record.epoch = record.epoch.max(Epoch(epoch));
    }

    /// Opens a region, checks that it has the newest value of each key, and writes all its keys.
    fn open(&mut self, at: usize, crashes: bool) -> Result<(), Misfit> {
        let route = self.routes[at].clone();
        self.fits(&route)?;
        let own = self.record(route.id);
        if own.epoch.0 > route.epoch {
            return Ok(());
        }
        self.fence(route.id, route.epoch);
        let part = route.part.clone().filter(|(_, epoch, _)| own.newest_epoch().0 < *epoch);
        if let Some((source, epoch, moved)) = &part {
            self.fence(*source, if *moved == route.keys { *epoch } else { route.epoch });
        }
        if crashes {
            return Ok(());
        }
        for (key, (version, writer)) in self.newest.clone() {
            let source = part.iter().find(|(.., moved)| moved.contains(&key)).map_or(route.id, |it| it.0);
            if route.keys.contains(&key) {
                assert_eq!(self.values.get(&(source, key)), Some(&version), "{route:?} has an old key {key}");
            } else if writer == route.id && own.newest().is_some_and(|(_, had)| had.span.contains(&[key])) {
                let takes = |it: &Route| {
                    it.part.as_ref().is_some_and(|part| part.0 == route.id && part.2.contains(&key))
                };
                assert!(self.routes.iter().any(takes), "{route:?} trims key {key}");
            }
        }
        for key in route.keys.clone() {
            let newest = self.newest.entry(key).or_default();
            *newest = (newest.0 + 1, route.id);
            self.values.insert((route.id, key), newest.0);
        }
        self.records.entry(route.id).or_default().ranges.push((Epoch(route.epoch), keys(&route.keys)));
        self.routes[at] = Route { is_open: true, part: None, ..route };
        if self.prunes {
            self.prune();
        }
        Ok(())
    }

    fn prune(&mut self) {
        let all: Vec<(Epoch, Keys)> = self.records.values().flat_map(|it| it.ranges.clone()).collect();
        for record in self.records.values_mut() {
            let current = record.newest_epoch();
            record.ranges.retain(|(epoch, had)| {
                let is_replaced = |key| all.iter().any(|(at, it)| at > epoch && it.span.contains(&[key]));
                *epoch == current || (0..KEYS).any(|key| had.span.contains(&[key]) && !is_replaced(key))
            });
        }
    }

    fn step(&mut self, at: usize, step: Step) -> Result<(), Misfit> {
        let at = at % self.routes.len();
        let route = self.routes[at].clone();
        let epoch = route.epoch + 1;
        let changed = Route { epoch, range_epoch: epoch, part: None, is_open: false, ..route.clone() };
        match step {
            Step::Open | Step::Crash => return self.open(at, matches!(step, Step::Crash)),
            Step::Restart => self.routes[at] = Route { epoch, is_open: false, ..route },
            Step::Split(key) if route.is_open && route.keys.start < key && key < route.keys.end => {
                self.last_id += 1;
                let (moved, id) = (key..route.keys.end, self.last_id);
                let part = Some((route.id, epoch, moved.clone()));
                self.routes.insert(at + 1, Route { id, keys: moved, part, ..changed.clone() });
                self.routes[at] = Route { keys: route.keys.start..key, ..changed };
            }
            Step::Merge if route.is_open && self.routes.get(at + 1).is_some_and(|right| right.is_open) => {
                let right = self.routes.remove(at + 1);
                let (epoch, keys) = (epoch.max(right.epoch + 1), route.keys.start..right.keys.end);
                self.routes[at] = Route { epoch, keys, part: Some((right.id, epoch, right.keys)), ..changed };
            }
            Step::Undo => self.undo(at),
            Step::Split(_) | Step::Merge => {}
        }
        Ok(())
    }

    fn undo(&mut self, at: usize) {
        let taker = self.routes[at].clone();
        let Some((source, epoch, moved)) = taker.part.clone() else { return };
        let (own, given) = (self.record(taker.id), self.record(source));
        // The leader starts a comparison, not an undo, for a route that the storage refuses.
        if own.newest_epoch().0 >= epoch || self.fits(&taker).is_err() {
            return;
        }
        let epoch = taker.epoch.max(own.epoch.0).max(given.epoch.0) + 1;
        let reopened = |route: &Route, epoch, keys| Route {
            id: route.id,
            epoch,
            range_epoch: route.epoch + 1,
            keys,
            part: None,
            is_open: false,
        };
        if moved != taker.keys {
            self.routes[at] = reopened(&taker, epoch, taker.keys.start..moved.start);
            self.routes
                .insert(at + 1, Route { id: source, range_epoch: epoch, ..reopened(&taker, epoch, moved) });
        } else if let Some(parent) = self.routes.get(at.wrapping_sub(1)).cloned()
            && parent.id == source
            && parent.part.is_none()
            && self.fits(&parent).is_ok()
        {
            self.routes[at - 1] =
                reopened(&parent, epoch.max(parent.epoch + 1), parent.keys.start..moved.end);
            self.routes.remove(at);
        }
    }
}

fn steps(count: usize) -> impl Strategy<Value = Vec<(usize, Step)>> {
    let step = prop_oneof![
        8 => Just(Step::Open),
        1 => Just(Step::Crash),
        2 => Just(Step::Restart),
        4 => (1..KEYS).prop_map(Step::Split),
        3 => Just(Step::Merge),
        1 => Just(Step::Undo),
    ];
    prop::collection::vec((0..60_usize, step), 0..count)
}

proptest! {
    #[test]
    fn a_current_route_always_opens(history in steps(120), prunes: bool, names_range_epochs: bool) {
        let mut world = World::new(prunes, names_range_epochs);
        for (at, step) in history {
            world.step(at, step).unwrap();
            world.routes.iter().for_each(|route| world.fits(route).unwrap());
        }
    }

    /// Returns the routes and the id counter to every earlier state, raises the epochs by every amount up to beyond the
    /// storage's, opens all regions, and goes on with further changes. `World::open` checks the values.
    #[test]
    fn an_earlier_route_never_opens_on_old_values(history in steps(40), after in steps(20), prunes: bool) {
        let (mut world, mut states) = (World::new(prunes, true), Vec::new());
        for (at, step) in history {
            states.push((world.routes.clone(), world.last_id));
            world.step(at, step).unwrap();
        }
        let highest = world.records.values().map(|it| it.epoch.0).max().unwrap_or(0);
        for (routes, last_id) in states {
            for raise in 0..=highest {
                let restart = |it: &Route| Route { epoch: it.epoch + raise, is_open: false, ..it.clone() };
                let mut world = World { routes: routes.iter().map(restart).collect(), last_id, ..world.clone() };
                for (at, step) in (0..routes.len()).map(|at| (at, Step::Open)).chain(after.iter().copied()) {
                    // A refusal is always safe.
                    let _ = world.step(at, step);
                }
            }
        }
    }
}

/// Runs the steps after both regions have opened. Returns the world before and after them.
fn history(steps: &[(usize, Step)]) -> (World, World) {
    let mut before = World::new(false, true);
    (0..2).for_each(|at| before.step(at, Step::Open).unwrap());
    let mut after = before.clone();
    steps.iter().for_each(|(at, step)| after.step(*at, *step).unwrap());
    (before, after)
}

fn outdated(region: u64, epoch: u64) -> Result<(), Misfit> {
    Err(Misfit::OutdatedRange(RegionId(region), Epoch(epoch)))
}

#[test]
fn neither_region_of_a_lost_merge_opens() {
    let (before, after) = history(&[(0, Step::Merge), (0, Step::Open)]);
    for route in before.routes {
        assert_eq!(after.fits(&Route { epoch: 9, ..route }), outdated(1, 2));
    }
}

#[test]
fn a_lost_split_shows_before_its_source_has_reopened() {
    let (before, after) = history(&[(1, Step::Split(4)), (2, Step::Open)]);
    assert_eq!(after.fits(&Route { epoch: 9, ..before.routes[1].clone() }), outdated(3, 2));
}

/// A process that was cut off still holds the old range, so the leader can split it again.
#[test]
fn no_region_of_a_second_split_opens() {
    for (lost, second) in [(4, 5), (5, 4)] {
        let (mut before, after) = history(&[(1, Step::Split(lost)), (1, Step::Open), (2, Step::Open)]);
        for last_id in [2, 7] {
            before.last_id = last_id;
            let mut again = before.clone();
            again.step(1, Step::Split(second)).unwrap();
            for route in &again.routes[1..] {
                assert!(after.fits(&Route { epoch: 9, ..route.clone() }).is_err(), "{route:?}");
            }
        }
    }
}

#[test]
fn a_route_that_was_compared_or_given_up_opens_with_any_range() {
    let (before, after) = history(&[(0, Step::Merge), (0, Step::Open)]);
    for route in before.routes {
        after.fits(&Route { epoch: 3, range_epoch: 3, ..route }).unwrap();
    }
}

#[test]
fn the_data_of_another_region_never_opens() {
    let wanted = |epoch, keys, created_at_ms| RequestedOpen {
        region: RegionId(1),
        epoch: Epoch(epoch),
        keys,
        range_epoch: Epoch(epoch),
        created_at_ms,
        take_over: None,
    };
    let fits = |wanted: &RequestedOpen, own: &Recorded| check(wanted, own, &Recorded::default()).is_ok();
    let own = keys(&(0..3));
    let ranged = Recorded { epoch: Epoch(1), ranges: vec![(Epoch(1), own.clone())], ..Recorded::default() };
    let plain = Recorded { epoch: Epoch(1), created_at_ms: Some(5), ..Recorded::default() };
    let older = Recorded { epoch: Epoch(1), has_unrecorded_writes: true, ..Recorded::default() };
    for epoch in [1, 2, 2_000_000] {
        for other in
            [Keys { keyspace: 2, ..own.clone() }, Keys { hashed: true, ..own.clone() }, keys(&(1..3))]
        {
            let other = wanted(epoch, Some(other), None);
            assert_eq!(check(&other, &ranged, &plain), Err(Misfit::OtherRegion(RegionId(1))));
            assert!(!fits(&other, &plain) && fits(&other, &older));
        }
        assert!(!fits(&wanted(epoch, None, Some(5)), &ranged));
        assert!([&plain, &older].iter().all(|own| fits(&wanted(epoch, None, Some(5)), own)));
        assert_eq!(fits(&wanted(epoch, None, Some(6)), &plain), is_recovered(Epoch(epoch)));
        assert!([&ranged, &plain, &older].iter().all(|own| fits(&wanted(epoch, None, None), own)), "a fence");
    }
}
