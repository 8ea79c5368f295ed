//! The scenario in which a keyspace is dropped and created again, while its old holders stop slowly or are cut off.

use std::collections::BTreeSet;

use rand::RngExt as _;

use super::clients::Command;
use super::steps::SLACK;
use super::world::World;
use super::{KEYSPACE, Site, Step};

pub(super) fn run(world: &mut World) -> Step {
    world.install_main()?;
    for _ in 0..2 {
        if world.chance(0.6) {
            let host = world.pick(&world.datanodes(Site::Main));
            world.cut_off(&host);
            world.pause(0..1_000)?;
        }
        // The second drop can end a keyspace that has never had a lease.
        for _ in 0..world.pick(&[1, 1, 2]) {
            let creation = world.creation(KEYSPACE);
            world.order(Site::Main, [Command::Drop(KEYSPACE), creation]);
            world.pause(0..600)?;
        }
        let leader = world.leader(Site::Main).map(|(name, _)| name);
        match world.random.random_range(0..4) {
            0 => leader.iter().for_each(|host| world.restart(host)),
            1 => {
                let to = world.pick(&world.replicas(Site::Main));
                world.order(Site::Main, [Command::Transfer(to)]);
            }
            2 => world.replicas(Site::Main).iter().for_each(|host| world.restart(host)),
            _ => {}
        }
        world.sleep(world.timing.region_lease + SLACK)?;
        world.recover(Site::Main, &BTreeSet::new(), world.longest_wait(world.timing.region_lease))?;
    }
    Ok(())
}
