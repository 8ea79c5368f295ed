//! The invariants, and the situations that a search must reach. `proof/README.md` defines the invariants I1, I2
//! and so on.

use stateright::Property;

use super::Migrations;
use super::stage::At;
use super::world::{Broken, World};

/// Returns the properties that apply within the bounds of `model`.
pub fn all(model: &Migrations) -> Vec<Property<Migrations>> {
    let mut all = vec![
        Property::always("I1 one writer", |model, world: &World| writers(model, world).count() <= 1),
        Property::always("I2 a writer's epoch was given to its node", |model, world: &World| {
            writers(model, world).all(|(node, epoch)| {
                let given = usize::from(epoch).checked_sub(1).and_then(|at| world.store.given.get(at));
                given == Some(&Some(node))
            })
        }),
        Property::always("I4 a route's epoch only rises", |_, world: &World| {
            world.broken != Some(Broken::EpochNotRaised)
        }),
        Property::always("I7 no right outlives what the leader waits for", |_, world: &World| {
            world.broken != Some(Broken::TakenTooSoon)
        }),
        Property::always("I8 nobody leads under an epoch that is not committed", |_, world: &World| {
            let leads = |open: &Option<(bool, u8)>| open.filter(|(leads, _)| *leads).map(|(_, epoch)| epoch);
            world
                .nodes
                .iter()
                .filter_map(|node| leads(&node.open))
                .all(|epoch| epoch <= world.store.route.epoch)
        }),
        Property::always("I10 what is committed is not undone", |_, world: &World| {
            let undone = |stage: super::stage::Stage| matches!(stage.at, At::Undoing { .. });
            world.store.record.0.is_none_or(|stage| !undone(stage) || world.store.route.node == stage.from)
        }),
        Property::sometimes("a migration is done, and the region written", |model, world: &World| {
            world.store.ended == Some(true)
                && writers(model, world).any(|(node, _)| node == world.store.route.node)
        }),
    ];
    if model.bounds.fences {
        all.push(Property::always("an outage leaves the region a writer", |model, world: &World| {
            world.target_failed || writers(model, world).count() > 0
        }));
    } else {
        all.extend([
            Property::always("a slow stop is not undone", |_, world: &World| {
                world.broken != Some(Broken::SlowStopUndone)
            }),
            Property::always("a slow stop precedes the next open", |_, world: &World| {
                world.broken != Some(Broken::SlowStopOvertaken)
            }),
            Property::always("a slow flush keeps its lease", |_, world: &World| {
                world.broken != Some(Broken::SlowFlushCut)
            }),
            Property::sometimes("one is undone, and written under a raised epoch", |model, world: &World| {
                world.store.ended == Some(false)
                    && writers(model, world).any(|(node, epoch)| node == 0 && epoch > 1)
            }),
            Property::sometimes("a source is silent, and its right runs out", |_, world: &World| {
                let in_gap = |stage: super::stage::Stage| stage.at == At::Upgrading;
                world.store.record.0.is_some_and(in_gap)
                    && world.nodes.iter().all(|node| {
                        node.reply.is_none_or(|said| !matches!(said, super::node::Said::Stopped(_)))
                    })
            }),
        ]);
    }
    if model.bounds.terms > 1 {
        all.push(Property::sometimes("a later leader ends what another has begun", |_, world: &World| {
            world.store.term > 1 && world.store.begun == 1 && world.store.ended == Some(true)
        }));
    }
    all
}

/// Returns the datanodes that may write now, with their epochs.
fn writers(model: &Migrations, world: &World) -> impl Iterator<Item = (u8, u8)> {
    (0..).zip(&world.nodes).filter_map(|(node, of)| {
        let accepted = of.writes_on().filter(|epoch| *epoch >= world.raised);
        Some((node, if model.bounds.fences { accepted? } else { of.writes()? }))
    })
}
