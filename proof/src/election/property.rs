//! The invariants, and the situations that a search must reach. `proof/README.md` defines the invariants I1, I2
//! and so on.

use metasrv_core_proof::election::seen::PhaseSnapshot;
use stateright::Property;

use super::Elections;
use super::world::{Broken, Candidate, End, Lease, World};
use crate::clock::NOW;

/// TTL/(1+ρ) in ticks, rounded up, where ρ is the largest clock drift. A new leader with the fastest clock waits this
/// long, plus one region lease, before it moves a region. A deposed leader must have stopped acting by then.
const SUCCESSOR_WAITS: u8 = 4;

/// Returns the properties that apply within the bounds of `model`.
pub fn all(model: &Elections) -> Vec<Property<Elections>> {
    let happens = model.bounds.happens;
    let mut all = vec![
        Property::always("I3 no term is begun without the key", |_, world: &World| {
            world.broken != Some(Broken::WithoutFence)
        }),
        Property::always("I5 leadership does not come back", |_, world: &World| {
            world.broken != Some(Broken::Revived)
        }),
        Property::always("I6 nobody leads whose lease has expired", |_, world: &World| {
            leading(world).all(|lease| !matches!(lease, Some(Lease::Gone { how: End::Expired, .. })))
        }),
        Property::always("I6 nobody leads on that a successor does not wait for", |_, world: &World| {
            leading(world)
                .all(|lease| !matches!(lease, Some(Lease::Gone { since, .. }) if *since >= SUCCESSOR_WAITS))
        }),
        Property::always("I6 nobody is told to lead after its deadline", |_, world: &World| {
            world.broken != Some(Broken::LeadsTooLate)
        }),
        Property::always("what is renewed was earned", |_, world: &World| {
            world.broken != Some(Broken::NotEarned)
        }),
        Property::always("the first self-check gets its time", |_, world: &World| {
            world.broken != Some(Broken::NoTimeForCheck)
        }),
        Property::sometimes("somebody leads", |_, world: &World| leading(world).next().is_some()),
    ];
    if !model.bounds.begun {
        all.extend([
            Property::sometimes("a term is begun by one whose leadership is over", |_, world: &World| {
                world.candidates.iter().any(|candidate| {
                    let begun = candidate.raise.is_some_and(|raise| raise.answer > 0);
                    begun && matches!(candidate.seen.stands, PhaseSnapshot::Serving { until, .. } if until <= NOW)
                })
            }),
            Property::sometimes("a win is none any more when it is read back", |_, world: &World| {
                world.candidates.iter().any(|candidate| match candidate.seen.stands {
                    PhaseSnapshot::ReadingBack { fence, .. } => !world.etcd.has_key(number(fence)),
                    _ => false,
                })
            }),
        ]);
    }
    if model.bounds.leases > 1 && !model.bounds.begun {
        all.push(Property::sometimes("somebody leads a second term", |_, world: &World| {
            world.etcd.term > 1 && leading(world).next().is_some()
        }));
    }
    if happens.deposed && model.bounds.candidates > 1 {
        all.push(Property::sometimes("two believe that they lead", |_, world: &World| {
            world.candidates.iter().all(Candidate::acts)
        }));
    }
    all
}

/// Returns the etcd leases of the candidates that act as leader now.
fn leading(world: &World) -> impl Iterator<Item = Option<&Lease>> {
    let leaders = world.candidates.iter().filter(|candidate| candidate.acts());
    leaders.filter_map(|leader| match leader.seen.stands {
        PhaseSnapshot::Serving { lease, .. } => Some(world.etcd.lease(number(lease))),
        _ => None,
    })
}

fn number(of: i64) -> u8 {
    u8::try_from(of).unwrap_or(u8::MAX)
}
