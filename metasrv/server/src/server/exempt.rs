//! Finds the regions that keep the lease rules in fencing mode, and therefore stop without a leader.

use std::collections::BTreeSet;

use metasrv_base::format::{format_count, format_named};
use metasrv_leader::{Leader, original_storage};
use metasrv_store::mirror::state::MirroredState;
use metasrv_store::schema::region::Region;

/// The regions on exempt storages.
#[derive(Clone, Default)]
pub(super) struct ExemptRegions {
    pub count: u64,
    /// The names of the keyspaces that have exempt regions.
    keyspaces: BTreeSet<String>,
}

impl ExemptRegions {
    /// Reads the leader's node table. Visits no node unless a storage is exempt.
    pub fn of_leader(leader: &Leader) -> ExemptRegions {
        let (mut tally, fencing) = (ExemptTally::default(), leader.fencing());
        if !fencing.exempt_storages().is_empty() {
            for node in leader.nodes().iter().filter(|node| fencing.is_exempt(node.storage.id())) {
                node.regions.values().for_each(|region| tally.add(region));
            }
        }
        tally.named(leader.keyspaces().ready_keyspaces().iter().map(|(id, keyspace)| (*id, &keyspace.name)))
    }

    /// Reads a standby's mirror. Visits no node unless a storage is exempt.
    pub fn of_mirror(state: &MirroredState) -> ExemptRegions {
        let mut tally = ExemptTally::default();
        if let Some(exempt) =
            state.fencing.as_ref().map(|it| &it.value.exempt_storages).filter(|it| !it.is_empty())
        {
            for (node, regions) in &state.routes {
                let storage = original_storage(state.storage(node));
                if exempt.binary_search_by_key(&storage, String::as_str).is_ok() {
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

/// The exempt regions counted so far, with the ids of their keyspaces.
#[derive(Default)]
struct ExemptTally {
    count: u64,
    keyspace_ids: BTreeSet<u64>,
}

impl ExemptTally {
    fn add(&mut self, region: &Region) {
        self.count += 1;
        self.keyspace_ids.extend(region.range().map(|range| range.keyspace_id()));
    }

    fn named<'a>(self, keyspaces: impl Iterator<Item = (u64, &'a String)>) -> ExemptRegions {
        let keyspaces = keyspaces.filter(|(id, _)| self.keyspace_ids.contains(id));
        ExemptRegions { count: self.count, keyspaces: keyspaces.map(|(_, name)| name.clone()).collect() }
    }
}
