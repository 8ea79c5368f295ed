//! Decodes a list of the store page by page, and then installs it in the route table in one step.
//!
//! Clients must not see a part of a list, because only its end shows whether the store was rolled back. Until
//! then, the routes wait in the table's packed form. Key ranges and placements are larger, and are kept only if
//! they differ from the table's. An empty table adopts all of these structures without a copy.

use std::collections::BTreeMap;

use metasrv_core::id::RegionId;
use metasrv_proto::admin::{InstallationRecord, KeyspaceRecord, ProcedureRecord, RouteRecord};
use metasrv_proto::key::{KeyIndex, PackedRange};
use roaring::RoaringTreemap;

use super::{
    ActiveMigrations, NodeUpdate, RouteTableState, decode_node_update, migration_target, node_of, read,
    read_placement, read_route,
};
use crate::routes::addresses::DatanodeIndex;
use crate::routes::entries::{Entry, PackedRoutes};
use crate::routes::labels::Labels;
use crate::routes::placements::Placements;
use crate::schema::keys::Keys;
use crate::store::Record;

/// The pages of a list that have been decoded so far.
#[derive(Default)]
pub struct Listing {
    /// The highest mod revision among the listed records.
    revision: i64,
    installation: u64,
    restore_nonce: u64,
    /// All routes. They refer to `nodes` and `labels`.
    routes: PackedRoutes,
    nodes: DatanodeIndex,
    labels: Labels,
    /// Whether a route has a lower epoch than in the table.
    has_lower_epoch: bool,
    /// Regions whose route records exist but cannot be decoded.
    unreadable: RoaringTreemap,
    /// Regions whose key range differs from the table's. `ranges` has the new range, if there is one.
    reshaped: RoaringTreemap,
    ranges: KeyIndex,
    /// Regions that have followers. `placements` has those that differ from the table's.
    placed: RoaringTreemap,
    placements: Placements,
    addresses: Vec<NodeUpdate>,
    procedures: Vec<(u64, ProcedureRecord)>,
    keyspaces: BTreeMap<String, KeyspaceRecord>,
}

impl Listing {
    /// Decodes one page. `table` must not change until the listing is installed in it.
    pub fn add(&mut self, table: &RouteTableState, keys: &Keys, records: &[Record]) {
        for record in records {
            self.revision = self.revision.max(record.mod_revision);
            if let Some(region) = keys.parse_region(&record.key) {
                match read_route(record) {
                    Some(route) => self.add_route(table, region, &route, record.mod_revision),
                    None => drop(self.unreadable.insert(region.0)),
                }
            } else if let Some(heard) = decode_node_update(keys, record) {
                self.addresses.push(heard);
            } else if let Some(RegionId(region)) = keys.parse_placement(&record.key) {
                self.add_placement(table, region, &read_placement(record));
            } else if let Some(procedure) = keys.parse_procedure(&record.key) {
                self.procedures.extend(read::<ProcedureRecord>(record).map(|record| (procedure.0, record)));
            } else if let Some(name) = keys.parse_keyspace(&record.key) {
                self.keyspaces.extend(read::<KeyspaceRecord>(record).map(|record| (name.to_owned(), record)));
            } else if record.key == keys.installation()
                && let Some(installation) = read::<InstallationRecord>(record)
            {
                (self.installation, self.restore_nonce) =
                    (installation.installation, installation.restore_nonce);
            }
        }
    }

    fn add_route(&mut self, table: &RouteTableState, region: RegionId, route: &RouteRecord, revision: i64) {
        self.has_lower_epoch |= table.routes.get(region).is_some_and(|known| route.epoch < known.epoch);
        if table.by_key.range(region.0) != route.range.as_ref().map(PackedRange::from).as_ref() {
            self.reshaped.insert(region.0);
            self.ranges.set_range(region.0, route.range.as_ref());
        }
        let (node, label) = (self.nodes.number(node_of(route)), self.labels.acquire(&route.group, 0));
        self.routes.insert(region, Entry { epoch: route.epoch, revision, node, label });
    }

    fn add_placement(&mut self, table: &RouteTableState, region: u64, node_ids: &[u64]) {
        if node_ids.is_empty() {
            return;
        }
        self.placed.insert(region);
        if !table.placements.nodes(region).iter().map(|node| &node.0).eq(node_ids) {
            self.placements.set(region, node_ids);
        }
    }

    fn node_ids(&self, region: u64) -> Vec<u64> {
        self.placements.nodes(region).iter().map(|node| node.0).collect()
    }
}

impl RouteTableState {
    /// Updates the table from a full list at `revision`, recording the difference as changes. Returns true if the
    /// store was rolled back, in which case the table is rebuilt and every client gets a snapshot.
    pub(in crate::routes) fn finish(&mut self, mut listed: Listing, revision: i64) -> bool {
        let began = self.held == 0;
        let set_back = revision < self.held
            || (self.installation != 0 && listed.installation != self.installation)
            || listed.has_lower_epoch;
        if set_back {
            self.ambiguous = self.ambiguous.max(self.held.saturating_add(1));
        }
        if began || set_back {
            self.rebuild(&mut listed);
        } else {
            self.revision = self.revision.max(listed.revision);
            self.apply_difference(&mut listed);
        }
        self.keyspaces = listed.keyspaces;
        self.held = revision;
        (self.installation, self.restore_nonce) = (listed.installation, listed.restore_nonce);
        self.ring.raise_floor(revision.max(self.ambiguous));
        set_back
    }

    /// Lists `page` in pieces, and installs it.
    #[cfg(test)]
    pub(in crate::routes) fn install(&mut self, keys: &Keys, page: &crate::store::Page) -> bool {
        let mut listing = Listing::default();
        page.records.chunks(3).for_each(|records| listing.add(self, keys, records));
        self.finish(listing, page.revision)
    }

    fn rebuild(&mut self, listed: &mut Listing) {
        self.era = self.era.saturating_add(1);
        self.revision = listed.revision;
        self.ring.clear();
        for (region, _) in self.routes.after(None) {
            if listed.routes.get(RegionId(region)).is_none() {
                self.by_key.set_range(region, None);
            }
        }
        self.adopt_ranges(listed);
        for region in self.unplaced(listed) {
            self.placements.set(region, &[]);
        }
        if self.placements.regions().next().is_none() {
            self.placements = std::mem::take(&mut listed.placements);
        }
        for region in listed.placements.regions() {
            self.placements.set(region, &listed.node_ids(region));
        }
        self.routes = std::mem::take(&mut listed.routes);
        self.addresses = std::mem::take(&mut listed.nodes);
        self.labels = std::mem::take(&mut listed.labels);
        for heard in &listed.addresses {
            self.addresses.set_stored(heard.node, heard.kind, true);
            self.addresses.update_address(heard.node, &heard.addr, heard.at);
            if let Some(ended) = heard.ended {
                self.addresses.set_ended(heard.node, ended);
            }
            if let Some(zone) = &heard.zone {
                self.addresses.set_zone(heard.node, zone);
            }
            if let Some(has_tls) = heard.has_tls {
                self.addresses.set_has_tls(heard.node, has_tls);
            }
        }
        self.moves = self.listed_moves(listed);
        for (region, entry) in self.routes.after(None) {
            self.addresses.add_region(entry.node, RegionId(region));
        }
    }

    fn apply_difference(&mut self, listed: &mut Listing) {
        let at = self.revision;
        self.sweep_datanodes();
        self.addresses.forget_records();
        for heard in &listed.addresses {
            self.update_node(heard, at);
        }
        let is_there = |region: &u64| {
            listed.routes.get(RegionId(*region)).is_some() || listed.unreadable.contains(*region)
        };
        let gone: Vec<u64> =
            self.routes.after(None).map(|(region, _)| region).filter(|region| !is_there(region)).collect();
        for region in gone {
            self.drop_route(region, at);
        }
        self.adopt_ranges(listed);
        for (region, entry) in listed.routes.after(None) {
            if let Some(node) = listed.nodes.node(entry.node) {
                self.put_route(region, node, entry.epoch, listed.labels.text(entry.label), at);
            }
        }
        for region in self.unplaced(listed) {
            self.put_placement(region, &[], at);
        }
        for region in listed.placements.regions() {
            self.put_placement(region, &listed.node_ids(region), at);
        }
        let moves = self.listed_moves(listed);
        let otherwise = self.moves.difference(&moves);
        self.moves = moves;
        for region in otherwise {
            self.touch(Some(region), at);
        }
    }

    /// Sets the key ranges that the list has changed.
    fn adopt_ranges(&mut self, listed: &mut Listing) {
        if self.by_key.is_empty() {
            self.by_key = std::mem::take(&mut listed.ranges);
            return;
        }
        for region in &listed.reshaped {
            self.by_key.set_range(region, listed.ranges.range(region).map(PackedRange::unpack).as_ref());
        }
    }

    /// Returns the regions that have followers in the table, but none in the list.
    fn unplaced(&self, listed: &Listing) -> Vec<u64> {
        self.placements.regions().filter(|region| !listed.placed.contains(*region)).collect()
    }

    fn listed_moves(&mut self, listed: &Listing) -> ActiveMigrations {
        let mut moves = ActiveMigrations::default();
        for (procedure, record) in &listed.procedures {
            if let Some((region, to)) = migration_target(record) {
                moves.begin(*procedure, region, self.addresses.number(to));
            }
        }
        moves
    }
}
