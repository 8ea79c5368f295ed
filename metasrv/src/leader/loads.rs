//! How much the regions of keyspaces have to do, as far as a leader hears of it: what sharding by load goes by.
//!
//! A datanode says what it read and wrote since its last heartbeat: of all regions together each time, of a single region where that has changed.
//! So what was said last of a region holds until something else is said. Nothing is kept where there are no keyspaces, nor of regions without keys.

use std::time::Duration;

use metasrv_core::id::{Incarnation, NodeKey, RegionId};
use metasrv_core::region_map::RegionMap;
use metasrv_core::time::BootTime;
use metasrv_proto::meta::RegionStat;

use super::{Leader, Node};
use crate::clock::millis;

/// In this time, what regions without keys have to do counts about half: heartbeats are single moments.
const STEADY: Duration = Duration::from_secs(30);

/// What a region has to do.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Load {
    /// Reads and writes a second, in the units of the datanode.
    pub units: u64,
    /// Its size.
    pub bytes: u64,
}

/// What a datanode has to do.
#[derive(Default)]
pub struct Loads {
    /// Regions of keyspaces that have anything to do, or to keep.
    regions: RegionMap<Load>,
    /// Their units.
    sum: u64,
    /// Units a second of all other regions.
    others: u64,
    heard_at: Option<BootTime>,
}

impl Loads {
    /// What was said last of a region of a keyspace.
    pub fn of(&self, region: RegionId) -> Load {
        self.regions.get(&region).copied().unwrap_or_default()
    }

    /// Units a second of regions without keys.
    pub fn others(&self) -> u64 {
        self.others
    }

    /// How many regions something is known of.
    pub fn len(&self) -> usize {
        self.regions.len()
    }

    /// Forgets those that are not there any more.
    pub fn retain(&mut self, is_there: impl Fn(&RegionId) -> bool) {
        let gone: Vec<RegionId> = self.regions.keys().filter(|region| !is_there(region)).copied().collect();
        gone.into_iter().for_each(|region| self.set(region, Load::default()));
    }

    fn set(&mut self, region: RegionId, load: Load) {
        let before = match load == Load::default() {
            true => self.regions.remove(&region),
            false => self.regions.insert(region, load),
        };
        self.sum = self.sum.saturating_sub(before.unwrap_or_default().units).saturating_add(load.units);
    }

    /// A heartbeat says so many units of all regions, and the units and bytes of these, which have keys.
    fn hear(
        &mut self,
        units: u64,
        regions: impl Iterator<Item = (RegionId, Load)>,
        interval: Duration,
        now: BootTime,
    ) {
        let elapsed = self.heard_at.replace(now).map_or(interval, |last| now.since(last));
        // One that comes early, because there was something to say, is about next to no time.
        let elapsed = millis(elapsed.max(interval / 2)).max(1);
        let a_second = |units: u64| units.saturating_mul(1_000) / elapsed;
        for (region, load) in regions {
            self.set(region, Load { units: a_second(load.units), ..load });
        }
        let others = a_second(units).saturating_sub(self.sum);
        let (steady, whole) = (millis(STEADY), millis(STEADY).saturating_add(elapsed));
        let both = self.others.saturating_mul(steady).saturating_add(others.saturating_mul(elapsed));
        self.others = both.checked_div(whole).unwrap_or(others);
    }
}

impl Leader {
    /// A process says what its regions have to do: all together, and these.
    pub fn hear_loads(
        &self,
        node: &NodeKey,
        process: Incarnation,
        units: i64,
        stats: &[RegionStat],
        now: BootTime,
    ) {
        if !self.keyspaces.are_there() {
            return;
        }
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        let Node { regions, loads, .. } = &mut **entry;
        let of_keyspaces = stats.iter().filter_map(|stat| {
            let region = RegionId(stat.region_id);
            regions.get(&region)?.range()?;
            let units = positive(stat.rcus).saturating_add(positive(stat.wcus));
            Some((region, Load { units, bytes: positive(stat.approximate_bytes) }))
        });
        loads.hear(positive(units), of_keyspaces, self.nodes.heartbeat_interval(), now);
    }
}

fn positive(figure: i64) -> u64 {
    u64::try_from(figure).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn load(units: u64) -> Load {
        Load { units, bytes: 5 }
    }

    #[test]
    fn what_was_said_of_a_region_holds_until_something_else_is_said() {
        let (mut loads, begin) = (Loads::default(), BootTime::from_millis(10_000));
        let at = |seconds| begin + Duration::from_secs(seconds);
        loads.hear(100, [(RegionId(7), load(100))].into_iter(), SECOND, begin);
        loads.hear(100, std::iter::empty(), SECOND, at(1));
        assert_eq!(loads.of(RegionId(7)), load(100));
        loads.hear(100, [(RegionId(7), load(100))].into_iter(), SECOND, at(5));
        assert_eq!(loads.of(RegionId(7)), load(25), "in four seconds");
        loads.hear(1, [(RegionId(7), load(1))].into_iter(), SECOND, at(5));
        assert_eq!(
            loads.of(RegionId(7)),
            load(2),
            "a heartbeat at once after another one is no load of millions"
        );
        loads.retain(|_| false);
        assert_eq!((loads.of(RegionId(7)), loads.len(), loads.sum), (Load::default(), 0, 0));
    }

    #[test]
    fn what_other_regions_have_to_do_is_no_matter_of_a_moment() {
        let mut loads = Loads::default();
        let mut now = BootTime::from_millis(10_000);
        for _ in 0..300 {
            now = now + SECOND;
            loads.hear(1_000, [(RegionId(7), load(400))].into_iter(), SECOND, now);
        }
        assert!((550..=600).contains(&loads.others()), "{}", loads.others());
        loads.hear(100_400, std::iter::empty(), SECOND, now + SECOND);
        assert!(loads.others() < 4_000, "{}", loads.others());
    }
}
