//! The invariants, and the situations that a search must reach.

use metasrv_core_proof::keyspace::find_gap_or_overlap;
use stateright::Property;

use super::world::{At, Held, LEFT, Put, RIGHT, Route, SECOND, World, at, has};
use super::{Bounds, Ranges};
use crate::slip::Slip;

/// Returns the properties that apply within `bounds`.
pub fn all(bounds: Bounds) -> Vec<Property<Ranges>> {
    let mut properties = vec![
        Property::always("KeyHasOneWriter", |model, world: &World| {
            writers(model, world, 0) <= 1 && writers(model, world, 1) <= 1
        }),
        Property::always("RangesTile", |_, world: &World| {
            find_gap_or_overlap(world.routes.iter().flatten().map(range)).is_none()
        }),
        Property::always("KeyEpochsRise", |_, world: &World| !world.fell),
        Property::always("AcknowledgedStays", is_kept),
        Property::sometimes("two processes write to two regions", |model, world: &World| {
            let leader = |right: bool| {
                let mut holdings = world.holdings();
                holdings.find_map(|(process, region, held)| {
                    let leads = held.leads(model) && world.may_write(model, process, region, held.epoch);
                    (leads && (region > 0) == right).then_some(process)
                })
            };
            leader(false).zip(leader(true)).is_some_and(|(left, right)| left != right)
        }),
        Property::sometimes("a put is acknowledged where its key was taken over", |_, world: &World| {
            let is_newest = |region: u8| world.stored[at(region)].puts[SECOND] == world.acknowledged[SECOND];
            world.holdings().any(|(_, region, held)| {
                held.at == At::Leads
                    && held.part.is_some_and(|part| is_newest(region) && !is_newest(part.from))
            })
        }),
        Property::sometimes("a take-over is repeated after newer puts", |_, world: &World| {
            world.holdings().any(|(_, region, held)| {
                let stored = world.stored[at(region)];
                let is_done = held.part.is_some_and(|part| stored.mark >= part.epoch);
                matches!(held.at, At::Read(put) if is_done && put < stored.puts[SECOND])
            })
        }),
    ];
    if bounds.fences {
        properties.push(Property::sometimes("a put comes too late", |_, world: &World| {
            let mut puts = world.processes.iter().filter_map(|process| process.put);
            puts.any(|put| put.number == 0 && put.epoch < world.stored[at(put.region)].raised.0)
        }));
    }
    properties
}

/// Counts the pairs of a process and a region that may write `key` now, or have a put of it in flight that would be
/// accepted.
fn writers(model: &Ranges, world: &World, key: u8) -> usize {
    let writes = |(process, region, held): &(u8, u8, Held)| {
        let may = |epoch| world.may_write(model, *process, *region, epoch);
        let is_its = |put: &Put| (put.region, put.key, put.number) == (*region, key, 0);
        let admits = held.leads(model) && has(held.keys, key) && may(held.epoch);
        admits || world.processes[at(*process)].put.filter(is_its).is_some_and(|put| may(put.epoch))
    };
    world.holdings().filter(writes).count()
}

/// Returns whether every strict read that could be served now sees all acknowledged puts. This also covers each later
/// writer, because it serves strict reads too.
fn is_kept(model: &Ranges, world: &World) -> bool {
    world.holdings().all(|(process, region, held)| {
        let reads_on = model.makes(Slip::ReadsOnByLease) && held.at == At::Stopped;
        let reads = (held.at == At::Leads || reads_on) && world.may_write(model, process, region, held.epoch);
        let finds = |key| world.stored[at(region)].puts[at(key)] >= world.acknowledged[at(key)];
        !reads || (0..2).all(|key| !has(held.keys, key) || finds(key))
    })
}

/// Returns the start and end of the key range of `route`. An empty bound means that the range is open on that side.
fn range(route: &Route) -> (&'static [u8], &'static [u8]) {
    const BOUND: &[u8] = b"m";
    let start = if route.keys & LEFT > 0 { b"" } else { BOUND };
    let end = if route.keys & RIGHT > 0 { b"" } else { BOUND };
    (start, end)
}
