//! Finds the regions that use leases beside a storage that fences, and therefore stop without a leader.

use std::collections::BTreeSet;

use metasrv_base::format::{format_count, format_named};
use metasrv_leader::{Leader, original_storage};
use metasrv_store::mirror::state::MirroredState;
use metasrv_store::schema::region::Region;

/// The regions that use leases.
#[derive(Clone, Default)]
pub(super) struct LeasedRegions {
    pub count: u64,
    /// The names of the keyspaces that have leased regions.
    keyspaces: BTreeSet<String>,
}

impl LeasedRegions {
    /// Reads the leader's node table. Visits no node unless a storage fences.
    pub fn of_leader(leader: &Leader) -> LeasedRegions {
        let (mut tally, fencing) = (LeasedTally::default(), leader.fencing());
        if fencing.has_any() {
            for node in leader.nodes().iter().filter(|node| !fencing.is_storage_fenced(node)) {
                node.regions.values().for_each(|region| tally.add(region));
            }
        }
        tally.named(leader.keyspaces().ready_keyspaces().iter().map(|(id, keyspace)| (*id, &keyspace.name)))
    }

    /// Reads a standby's mirror. Visits no node unless a storage fences.
    pub fn of_mirror(state: &MirroredState) -> LeasedRegions {
        let mut tally = LeasedTally::default();
        if state.fencing.has_any() {
            for (node, regions) in &state.routes {
                let process = state.processes.get(node).map(|it| &it.value);
                if !process
                    .is_some_and(|it| state.fencing.is_fenced(original_storage(&it.storage), it.fences))
                {
                    regions.values().for_each(|region| tally.add(region));
                }
            }
        }
        tally.named(state.keyspaces.iter().map(|(name, keyspace)| (keyspace.value.id, name)))
    }

    /// Returns a phrase such as `4 regions (keyspace jobs)`.
    pub fn describe(&self) -> String {
        let regions = format_count(self.count, "region");
        if self.keyspaces.is_empty() {
            regions
        } else {
            format!("{regions} ({})", format_named("keyspace", &self.keyspaces))
        }
    }
}

/// The leased regions counted so far, with the ids of their keyspaces.
#[derive(Default)]
struct LeasedTally {
    count: u64,
    keyspace_ids: BTreeSet<u64>,
}

impl LeasedTally {
    fn add(&mut self, region: &Region) {
        self.count += 1;
        self.keyspace_ids.extend(region.range().map(|range| range.keyspace_id()));
    }

    fn named<'a>(self, keyspaces: impl Iterator<Item = (u64, &'a String)>) -> LeasedRegions {
        let keyspaces = keyspaces.filter(|(id, _)| self.keyspace_ids.contains(id));
        LeasedRegions { count: self.count, keyspaces: keyspaces.map(|(_, name)| name.clone()).collect() }
    }
}
