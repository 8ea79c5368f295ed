//! What must always be so, and what must be seen to happen. The numbers are those of proof/docs/leases.md.

use metasrv_core_proof::election::seen::Stands;
use stateright::Property;

use super::Elections;
use super::world::{Broken, Candidate, End, Lease, World};
use crate::clock::NOW;

/// Ticks that TTL/(1+ρ) of true time takes, rounded up: a successor with the fastest clock waits for so long, and the lease
/// of its regions, before it moves anything. Whoever was deposed must not act as leader any longer.
const SUCCESSOR_WAITS: u8 = 4;

/// All that apply within the bounds of this model.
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
        Property::sometimes("somebody leads", |_, world: &World| leading(world).next().is_some()),
    ];
    if !model.bounds.begun {
        all.extend([
            Property::sometimes("a term is begun by one whose leadership is over", |_, world: &World| {
                world.candidates.iter().any(|candidate| {
                    let begun = candidate.raise.is_some_and(|raise| raise.answer > 0);
                    begun && matches!(candidate.seen.stands, Stands::Serving { until, .. } if until <= NOW)
                })
            }),
            Property::sometimes("a win is none any more when it is read back", |_, world: &World| {
                world.candidates.iter().any(|candidate| match candidate.seen.stands {
                    Stands::ReadingBack { fence, .. } => !world.etcd.has_key(number(fence)),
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

/// The leases of those who act as leaders.
fn leading(world: &World) -> impl Iterator<Item = Option<&Lease>> {
    let leaders = world.candidates.iter().filter(|candidate| candidate.acts());
    leaders.filter_map(|leader| match leader.seen.stands {
        Stands::Serving { lease, .. } => Some(world.etcd.lease(number(lease))),
        _ => None,
    })
}

fn number(of: i64) -> u8 {
    u8::try_from(of).unwrap_or(u8::MAX)
}
