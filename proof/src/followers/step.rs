//! The steps of the model. No step has to happen.

use super::world::{PROCESSES, Stage, World};
use super::{Followers, copy, read, writer};

/// A step. Those without a region concern the tracked copy.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The functions that `take` calls describe them.
pub enum Step {
    Splits,
    Merges,
    FailsOver { region: u8, to: u8 },
    Opens { region: u8, epoch: u8 },
    FencesSource { region: u8, epoch: u8 },
    TakesOver { region: u8, epoch: u8 },
    Reports { region: u8, epoch: u8 },
    DeletesGivenAway { region: u8, epoch: u8 },
    Puts { region: u8, epoch: u8 },
    PutContinues,
    GetsFollow { epoch: u8 },
    GetsClose,
    GetsCandidate { epoch: u8 },
    CatchesUp,
    SetIsRenewed,
    FollowBegins,
    FollowReads,
    FollowChecksEpoch,
    FollowPublishes,
    FollowFinishes,
    FollowFails,
    ReadWaits,
    ReadIsAdmitted,
    ReadFetches,
    ReadEnds,
}

/// Appends the steps to try in `world`.
pub fn all(world: &World, steps: &mut Vec<Step>) {
    steps.extend([Step::Splits, Step::Merges, Step::PutContinues]);
    steps.extend([Step::GetsClose, Step::CatchesUp, Step::SetIsRenewed]);
    for route in world.all_routes() {
        let (region, epoch) = (route.region, route.epoch);
        if route.is_current {
            steps.extend((0..PROCESSES).map(|to| Step::FailsOver { region, to }));
        }
        match route.stage {
            Stage::Committed => steps.push(Step::Opens { region, epoch }),
            Stage::Opened => steps.push(Step::FencesSource { region, epoch }),
            Stage::SourceFenced => steps.push(Step::TakesOver { region, epoch }),
            Stage::Leads => steps.push(Step::Reports { region, epoch }),
            Stage::Reported => {}
        }
        steps.push(if route.has_key {
            Step::Puts { region, epoch }
        } else {
            Step::DeletesGivenAway { region, epoch }
        });
        if region == world.copy.region {
            steps.extend([Step::GetsFollow { epoch }, Step::GetsCandidate { epoch }]);
        }
    }
    if world.copy.follow.is_some() {
        steps.extend([Step::FollowReads, Step::FollowChecksEpoch, Step::FollowPublishes]);
        steps.extend([Step::FollowFinishes, Step::FollowFails]);
    }
    if world.copy.role.is_follower() {
        steps.extend([Step::FollowBegins, Step::ReadWaits, Step::ReadIsAdmitted]);
    }
    if world.copy.read.is_some() {
        steps.extend([Step::ReadFetches, Step::ReadEnds]);
    }
}

/// Applies `step`. Returns `None` if the step is not possible.
pub fn take(model: &Followers, world: &mut World, step: Step) -> Option<()> {
    match step {
        Step::Splits => writer::split(model, world),
        Step::Merges => writer::merge(model, world),
        Step::FailsOver { region, to } => writer::fail_over(model, world, region, to),
        Step::Opens { region, epoch } => writer::open(model, world, world.route(region, epoch)?),
        Step::FencesSource { region, epoch } => {
            writer::fence_source(model, world, world.route(region, epoch)?)
        }
        Step::TakesOver { region, epoch } => writer::take_over(world, world.route(region, epoch)?),
        Step::Reports { region, epoch } => writer::report(world, world.route(region, epoch)?),
        Step::DeletesGivenAway { region, epoch } => {
            writer::delete_given_away(world, world.route(region, epoch)?)
        }
        Step::Puts { region, epoch } => writer::put(model, world, world.route(region, epoch)?),
        Step::PutContinues => writer::continue_put(model, world),
        Step::GetsFollow { epoch } => copy::deliver_follow(model, world, epoch),
        Step::GetsClose => copy::deliver_close(model, world),
        Step::GetsCandidate { epoch } => copy::deliver_candidate(model, world, epoch),
        Step::CatchesUp => copy::catch_up(model, world),
        Step::SetIsRenewed => copy::renew_set(model, world),
        Step::FollowBegins => copy::begin_follow(world),
        Step::FollowReads => copy::read_storage(model, world),
        Step::FollowChecksEpoch => copy::check_epoch(model, world),
        Step::FollowPublishes => copy::publish(model, world),
        Step::FollowFinishes => copy::finish_follow(world),
        Step::FollowFails => copy::fail_follow(model, world),
        Step::ReadWaits => read::wait(model, world),
        Step::ReadIsAdmitted => read::admit(world),
        Step::ReadFetches => read::fetch(world),
        Step::ReadEnds => read::end(world),
    }
}
