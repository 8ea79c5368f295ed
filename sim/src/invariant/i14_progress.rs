//! I14: a run must do enough to test the other invariants, which an idle cluster would meet trivially.
//!
//! [`Counts`] counts the events of a run. By the end, there must have been at least two terms, one failover,
//! one accepted write and one lease grant. Every stored route must also be decodable, because the other
//! checks skip a route that they cannot decode.

use super::{Moment, events, number, routes};
use crate::replica::PREFIX;
use crate::world::World;

/// The number of events of each kind in one run, or in a batch of runs.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counts {
    /// Leader terms that began.
    pub terms: u64,
    /// Regions that failed over.
    pub failovers: u64,
    /// Regions that were migrated.
    pub migrations: u64,
    /// Regions that the planner moved.
    pub balanced: u64,
    /// Regions that left an impaired datanode.
    pub evacuated: u64,
    /// Regions that were split.
    pub splits: u64,
    /// Merges of two regions.
    pub merges: u64,
    /// Splits and merges that were undone.
    pub undone: u64,
    /// Regions that stayed on their datanode under a higher epoch, after its restart or an undone migration.
    pub restarts: u64,
    /// Election leases that expired in etcd.
    pub expiries: u64,
    /// Writes that the storage accepted.
    pub writes: u64,
    /// Lease grants that datanodes received in heartbeat responses.
    pub grants: u64,
    /// Transactions that etcd committed.
    pub commits: u64,
    /// Reads that followers served.
    pub follower_reads: u64,
    /// Followers that became writers.
    pub promotions: u64,
    /// Removals of warm followers that I23 has judged.
    pub removals: u64,
}

impl Counts {
    /// Counts the events of one tick.
    pub fn look(&mut self, moment: &Moment<'_>) {
        self.grants += moment.grants.len() as u64;
        self.commits += moment.commits.len() as u64;
        for change in moment.commits.iter().flat_map(|commit| &commit.changes) {
            if change.before.is_none() && number(&change.key, "term/record/").is_some() {
                self.terms += 1;
            }
        }
        for event in moment.commits.iter().flat_map(events) {
            self.balanced += u64::from(event.kind == "region_migrated" && event.why.starts_with("by count"));
            self.evacuated += u64::from(event.kind == "region_failed_over" && event.why.contains("impaired"));
            match event.kind.as_str() {
                "region_failed_over" => self.failovers += 1,
                "region_epoch_raised" => self.restarts += 1,
                "region_migrated" => self.migrations += 1,
                "region_split" => self.splits += 1,
                "region_merged" => self.merges += 1,
                "take_over_undone" => self.undone += 1,
                _ => {}
            }
        }
    }

    /// Collects the final counts from etcd and the storage, and checks I14.
    ///
    /// # Errors
    /// Names a required event that never occurred, or reports that a stored route cannot be decoded.
    pub fn end(&mut self, world: &World) -> Result<(), String> {
        self.expiries = world.etcd.expired();
        self.writes = world.storage.written();
        (self.follower_reads, self.promotions, self.removals) =
            world.storage.follower_log(|log| (log.reads, log.promotions, log.removals));
        let stored = world.etcd.stored(&format!("{PREFIX}/v1/region/")).len();
        if routes(world).len() != stored {
            return Err(format!("{stored} routes are stored, and not all of them can be read"));
        }
        let demanded = [
            (self.terms, "nobody has led"),
            (self.terms.saturating_sub(1), "nobody has followed a leader"),
            (self.failovers, "no region has failed over"),
            (self.writes, "nothing was written"),
            (self.grants, "nothing was granted"),
        ];
        match demanded.iter().find(|(count, _)| *count == 0) {
            Some((_, what)) => Err((*what).to_owned()),
            None => Ok(()),
        }
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Counts) {
        self.terms += other.terms;
        self.failovers += other.failovers;
        self.migrations += other.migrations;
        self.balanced += other.balanced;
        self.evacuated += other.evacuated;
        self.splits += other.splits;
        self.merges += other.merges;
        self.undone += other.undone;
        self.restarts += other.restarts;
        self.expiries += other.expiries;
        self.writes += other.writes;
        self.grants += other.grants;
        self.commits += other.commits;
        self.follower_reads += other.follower_reads;
        self.promotions += other.promotions;
        self.removals += other.removals;
    }
}
