//! Warns about keyspace settings that the datanodes cannot meet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_base::format::{format_list, format_named, unknown_zones_warning};
use metasrv_core::id::{ClusterId, NodeKey};
use metasrv_core::placement::{is_allowed, serves};

use super::Keyspaces;
use crate::routes::DedicatedStorages;

impl Keyspaces {
    /// Returns warnings about the placement of a keyspace: zones that no datanode has, datanodes with different storages that all
    /// may get its regions, and too few datanodes for its followers.
    pub fn keyspace_warnings(&self, name: &str) -> Vec<String> {
        let keyspaces = self.ready_keyspaces();
        let Some((id, keyspace)) = keyspaces.iter().find(|(_, keyspace)| keyspace.name == name) else {
            return Vec::new();
        };
        let regions = self.keyspace_regions(*id);
        let Some((NodeKey { cluster, .. }, ..)) = regions.first().copied() else {
            return Vec::new();
        };
        let followers = self
            .followers
            .follower_warning(regions.iter().map(|(node, ..)| *node), keyspace.settings.followers);
        let zones = &keyspace.settings.zones;
        let mut storages: BTreeMap<Arc<str>, BTreeSet<u64>> = BTreeMap::new();
        let mut dedicated = DedicatedStorages::new(name);
        for entry in self.nodes.iter().filter(|entry| entry.key().cluster == cluster && !entry.is_dead()) {
            let may_get = entry.process.abilities().supports_ranges
                && serves(entry.labels.keyspaces(), name)
                && is_allowed(zones, entry.labels.zone());
            if may_get && !entry.storage.id().is_empty() {
                storages.entry(Arc::clone(entry.storage.id())).or_default().insert(entry.key().id.0);
                dedicated.add_node(entry.labels.keyspaces(), entry.storage.id());
            }
        }
        let holders: BTreeSet<u64> = regions.iter().map(|(node, ..)| node.id.0).collect();
        storages.retain(|id, nodes| dedicated.admits(id) || !nodes.is_disjoint(&holders));
        let spans = (storages.len() > 1).then(|| {
            let each = storages.iter().map(|(storage, nodes)| format!("{storage} ({})", format_named("datanode", nodes)));
            format!(
                "datanodes with {} different storages may get regions of keyspace {name}: {}. A region never leaves its storage. If \
                 these are different services, start each datanode with the keyspaces that it serves (datanode run --keyspaces), then \
                 drop the keyspace and create it again before you write to it",
                storages.len(),
                format_list(each)
            )
        });
        self.zone_warning(cluster, zones).into_iter().chain(spans).chain(followers).collect()
    }

    pub(super) fn zone_warning(&self, cluster: ClusterId, zones: &[String]) -> Option<String> {
        let datanodes = self.nodes.datanodes().filter(|entry| entry.key().cluster == cluster);
        unknown_zones_warning(
            zones,
            datanodes.filter(|entry| !entry.has_left()).map(|entry| entry.labels.zone().to_owned()),
        )
    }
}
