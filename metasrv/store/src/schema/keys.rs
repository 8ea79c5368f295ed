//! Builds and parses the keys of the metadata store. [`super::layout`] describes them.
//!
//! All keys share one prefix and one schema version. Numbers are padded to twenty digits, so that keys sort
//! in numeric order.

use metasrv_core::election::LeaseId;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId, Role, Term};
use metasrv_core::keyspace::check_name;
use metasrv_core::procedure::ProcedureId;

/// The directory, directly below an installation's prefix, of the notes of its latest backups.
pub(crate) const BACKUP_NOTES: &str = "/latest-backup/";

/// The directory, directly below an installation's prefix, of the record of its last change.
pub(crate) const LAST_CHANGE: &str = "/last-change/";

/// Builds and parses the store keys of one installation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keys {
    root: String,
}

impl Keys {
    /// Creates the key scheme under `prefix`, which must start with `/` and not end with `/`.
    pub fn new(prefix: &str) -> Keys {
        Keys { root: format!("{prefix}/v1") }
    }

    /// Returns the key scheme that `key` belongs to, or `None` if the key has no schema version.
    pub(crate) fn containing(key: &str) -> Option<Keys> {
        key.rsplit_once("/v1/").map(|(prefix, _)| Keys::new(prefix))
    }

    /// Returns the prefix that was passed to [`Keys::new`].
    pub fn prefix(&self) -> &str {
        self.root.strip_suffix("/v1").unwrap_or(&self.root)
    }

    /// Returns the prefix of all keys of the installation.
    pub fn all(&self) -> String {
        format!("{}/", self.root)
    }

    /// Returns whether `key` is a valid election key: one that ends in a hexadecimal lease id, or the fence
    /// key of embedded mode.
    pub fn is_candidate(&self, key: &str) -> bool {
        let name = key.strip_prefix(&self.election()).and_then(|name| name.strip_prefix('/'));
        name.is_some_and(|name| {
            name == "embedded" || (!name.is_empty() && name.bytes().all(|byte| byte.is_ascii_hexdigit()))
        })
    }

    /// Returns the key that holds the installation's random id.
    pub fn installation(&self) -> String {
        format!("{}/installation", self.root)
    }

    /// Returns the name of the leader election. etcd appends `/` and the hexadecimal lease id to form a
    /// candidate's key.
    pub fn election(&self) -> String {
        format!("{}/election", self.root)
    }

    /// Returns the election key that etcd creates for the candidate with this lease.
    pub fn candidate(&self, lease: LeaseId) -> String {
        format!("{}/{:x}", self.election(), lease.0)
    }

    /// Returns the key that fences the leader's writes in embedded mode, in place of an etcd election key.
    pub fn embedded_fence(&self) -> String {
        format!("{}/election/embedded", self.root)
    }

    /// Returns the key of the term counter, which holds the highest leader term so far.
    pub fn term_current(&self) -> String {
        format!("{}/term/current", self.root)
    }

    /// Returns the prefix of the term counter, term records, term reservations and restore mark.
    pub fn terms(&self) -> String {
        format!("{}/term/", self.root)
    }

    /// Returns the prefix of all term records.
    pub fn term_records(&self) -> String {
        format!("{}/term/record/", self.root)
    }

    /// Returns the key of a leader term's record.
    pub fn term_record(&self, term: Term) -> String {
        format!("{}{:020}", self.term_records(), term.0)
    }

    /// Returns the key of the spare that marks a term as reserved but not yet led.
    pub fn term_spare(&self, term: Term) -> String {
        format!("{}{:020}", self.term_spares(), term.0)
    }

    /// Returns the prefix of all spares (term reservations).
    pub fn term_spares(&self) -> String {
        format!("{}/term/spare/", self.root)
    }

    /// Returns the key that marks a restore as in progress. The key is under the term prefix, so a replica
    /// that is about to start a term reads it together with the terms.
    pub fn restore_mark(&self) -> String {
        format!("{}/term/restore", self.root)
    }

    /// Returns the key of the record that each change of the leader writes. The key is in no snapshot, because a restore
    /// does not keep revisions.
    pub fn last_change(&self) -> String {
        format!("{}{LAST_CHANGE}metadata", self.prefix())
    }

    /// Returns the key of the recovery state after a restore. The key is outside the watched ranges.
    pub fn recovery(&self) -> String {
        format!("{}/backup/recovery", self.root)
    }

    /// Returns the prefix of all node records.
    pub fn nodes(&self) -> String {
        format!("{}/node/", self.root)
    }

    /// Returns the key of a node's record, which names the process that may be granted leases.
    pub fn node(&self, node: &NodeKey) -> String {
        format!("{}{}", self.nodes(), node_path(node))
    }

    /// Returns the prefix of all node leases.
    pub fn leases(&self) -> String {
        format!("{}/lease/", self.root)
    }

    /// Returns the key of a node's lease, which records the node's last heartbeat.
    pub fn lease(&self, node: &NodeKey) -> String {
        format!("{}{}", self.leases(), node_path(node))
    }

    /// Returns the half-open key range that a standby's mirror watches. The range includes election keys,
    /// node records, leases, routes and sequences. It excludes term records, and stats, which are large.
    pub fn mirror_range(&self) -> (String, String) {
        (format!("{}/", self.election()), self.all_stats())
    }

    /// Returns the half-open key range that the route table watches. The range includes the installation and
    /// the routes, as well as leases and node records for their addresses.
    pub fn route_table_range(&self) -> (String, String) {
        (self.installation(), format!("{}/region0", self.root))
    }

    /// Returns the prefix of all datanode stats.
    pub fn all_stats(&self) -> String {
        format!("{}/stats/", self.root)
    }

    /// Returns the key that holds the latest flushed batch of a datanode's stats.
    pub fn stats(&self, node: &NodeKey) -> String {
        format!("{}{:020}/{:020}", self.all_stats(), node.cluster.0, node.id.0)
    }

    /// Returns the prefix of all routes.
    pub fn regions(&self) -> String {
        format!("{}/region/", self.root)
    }

    /// Returns the key of a region's route.
    pub fn region(&self, region: RegionId) -> String {
        format!("{}{:020}", self.regions(), region.0)
    }

    /// Returns the prefix of all placement records. It lies inside both watched ranges.
    pub fn placements(&self) -> String {
        format!("{}/placement/", self.root)
    }

    /// Returns the key of the record that lists the datanodes with a copy of a region.
    pub fn placement(&self, region: RegionId) -> String {
        format!("{}{:020}", self.placements(), region.0)
    }

    /// Returns the prefix of all keyspace records.
    pub fn keyspaces(&self) -> String {
        format!("{}/keyspace/", self.root)
    }

    /// Returns the key of the keyspace with this name.
    pub fn keyspace(&self, name: &str) -> String {
        format!("{}{name}", self.keyspaces())
    }

    /// Returns the key of the counter that holds the last allocated region id.
    pub fn region_sequence(&self) -> String {
        format!("{}/sequence/region", self.root)
    }

    /// Returns the prefix of all operator settings.
    pub fn operator_settings(&self) -> String {
        format!("{}/order/", self.root)
    }

    /// Returns the prefix of all per-node operator settings.
    pub fn all_node_settings(&self) -> String {
        format!("{}/order/node/", self.root)
    }

    /// Returns the key of a datanode's operator settings, such as a cordon.
    pub fn node_settings(&self, node: &NodeKey) -> String {
        format!("{}{:020}/{:020}", self.all_node_settings(), node.cluster.0, node.id.0)
    }

    /// Returns the key of the operator settings that apply to all failovers.
    pub fn failover_settings(&self) -> String {
        format!("{}/order/failover", self.root)
    }

    /// Returns the key of the operator setting for automatic balancing.
    pub fn balance_settings(&self) -> String {
        format!("{}/order/balance", self.root)
    }

    /// Returns the key of the switch of release 0.1.4, which later releases overwrite to keep that release from leading.
    pub fn fencing(&self) -> String {
        format!("{}/order/fencing", self.root)
    }

    /// Returns the key that records that a storage fences. The id is in hexadecimal, because it may contain `/v1/`.
    pub fn storage(&self, id: &str) -> String {
        format!("{}/order/storage/{}", self.root, const_hex::encode(id))
    }

    /// Parses the storage id from a key built by [`Keys::storage`].
    pub fn parse_storage(&self, key: &str) -> Option<String> {
        let digits = key.strip_prefix(&self.root)?.strip_prefix("/order/storage/")?;
        String::from_utf8(const_hex::decode(digits).ok()?).ok().filter(|id| self.storage(id) == key)
    }

    /// Returns the prefix of all running procedures (migrations and drains).
    pub fn procedures(&self) -> String {
        format!("{}/procedure/", self.root)
    }

    /// Returns the key of a running procedure's record.
    pub fn procedure(&self, id: ProcedureId) -> String {
        format!("{}{:020}", self.procedures(), id.0)
    }

    /// Returns the prefix of the event log. The log is outside the mirrored range, because a new leader does
    /// not need it.
    pub fn timeline(&self) -> String {
        format!("{}/timeline/", self.root)
    }

    /// Returns the key of an event log entry, which holds the events of one transaction.
    pub fn timeline_entry(&self, id: u64) -> String {
        format!("{}{id:020}", self.timeline())
    }

    /// Returns whether `key` belongs to this key scheme. Any other key under the prefix may belong to an
    /// installation whose prefix is nested in this one.
    pub fn contains(&self, key: &str) -> bool {
        let single = [
            self.installation(),
            self.term_current(),
            self.restore_mark(),
            self.recovery(),
            self.region_sequence(),
            self.failover_settings(),
            self.balance_settings(),
            self.fencing(),
        ];
        let of_node = || self.parse_node(key).is_some() || self.parse_lease(key).is_some();
        let of_datanode = || self.parse_stats(key).is_some() || self.parse_node_settings(key).is_some();
        let of_term = || self.parse_term_record(key).is_some() || self.parse_term_spare(key).is_some();
        let numbered = || self.parse_procedure(key).is_some() || self.parse_timeline_entry(key).is_some();
        self.parse_region(key).is_some()
            || self.parse_placement(key).is_some()
            || self.parse_keyspace(key).is_some()
            || self.parse_storage(key).is_some()
            || of_node()
            || of_datanode()
            || of_term()
            || numbered()
            || self.is_candidate(key)
            || single.iter().any(|own| own == key)
    }

    /// Parses the datanode from a key built by [`Keys::node_settings`].
    pub fn parse_node_settings(&self, key: &str) -> Option<NodeKey> {
        let (cluster, id) = key.strip_prefix(&self.all_node_settings())?.split_once('/')?;
        Some(NodeKey::datanode(ClusterId(parse_number(cluster)?), NodeId(parse_number(id)?)))
    }

    /// Parses the procedure id from a key built by [`Keys::procedure`].
    pub fn parse_procedure(&self, key: &str) -> Option<ProcedureId> {
        Some(ProcedureId(parse_number(key.strip_prefix(&self.procedures())?)?))
    }

    /// Parses the entry id from a key built by [`Keys::timeline_entry`].
    pub fn parse_timeline_entry(&self, key: &str) -> Option<u64> {
        parse_number(key.strip_prefix(&self.timeline())?)
    }

    /// Parses the term from a key built by [`Keys::term_record`].
    pub fn parse_term_record(&self, key: &str) -> Option<Term> {
        Some(Term(parse_number(key.strip_prefix(&self.term_records())?)?))
    }

    /// Parses the term from a key built by [`Keys::term_spare`].
    pub fn parse_term_spare(&self, key: &str) -> Option<Term> {
        Some(Term(parse_number(key.strip_prefix(&self.term_spares())?)?))
    }

    /// Parses the node from a key built by [`Keys::node`].
    pub fn parse_node(&self, key: &str) -> Option<NodeKey> {
        parse_node_path(key.strip_prefix(&self.nodes())?)
    }

    /// Parses the node from a key built by [`Keys::lease`].
    pub fn parse_lease(&self, key: &str) -> Option<NodeKey> {
        parse_node_path(key.strip_prefix(&self.leases())?)
    }

    /// Parses the datanode from a key built by [`Keys::stats`].
    pub fn parse_stats(&self, key: &str) -> Option<NodeKey> {
        let (cluster, id) = key.strip_prefix(&self.all_stats())?.split_once('/')?;
        Some(NodeKey::datanode(ClusterId(parse_number(cluster)?), NodeId(parse_number(id)?)))
    }

    /// Parses the keyspace name from a key built by [`Keys::keyspace`].
    pub fn parse_keyspace<'a>(&self, key: &'a str) -> Option<&'a str> {
        key.strip_prefix(&self.keyspaces()).filter(|name| check_name(name).is_ok())
    }

    /// Parses the region id from a key built by [`Keys::placement`].
    pub fn parse_placement(&self, key: &str) -> Option<RegionId> {
        Some(RegionId(parse_number(key.strip_prefix(&self.placements())?)?))
    }

    /// Parses the region id from a key built by [`Keys::region`].
    pub fn parse_region(&self, key: &str) -> Option<RegionId> {
        Some(RegionId(parse_number(key.strip_prefix(&self.regions())?)?))
    }
}

fn node_path(node: &NodeKey) -> String {
    format!("{}/{:020}/{:020}", node.role, node.cluster.0, node.id.0)
}

fn parse_node_path(path: &str) -> Option<NodeKey> {
    let mut parts = path.split('/');
    let (role, cluster, id) = (parts.next()?, parts.next()?, parts.next()?);
    if parts.next().is_some() {
        return None;
    }
    Some(NodeKey {
        role: Role::from_name(role)?,
        cluster: ClusterId(parse_number(cluster)?),
        id: NodeId(parse_number(id)?),
    })
}

/// Parses a number of exactly twenty ASCII digits.
fn parse_number(text: &str) -> Option<u64> {
    if text.len() == 20 && text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn keys_are_read_back_as_they_were_made(role in 0_usize..3, cluster in any::<u64>(), id in any::<u64>()) {
            let keys = Keys::new("/metasrv");
            let role = [Role::Datanode, Role::Frontend, Role::Flownode][role];
            let node = NodeKey { role, cluster: ClusterId(cluster), id: NodeId(id) };
            prop_assert_eq!(keys.parse_node(&keys.node(&node)), Some(node));
            prop_assert_eq!(keys.parse_lease(&keys.lease(&node)), Some(node));
            prop_assert_eq!(keys.parse_stats(&keys.stats(&node)), Some(NodeKey::datanode(node.cluster, node.id)));
            prop_assert_eq!(keys.parse_region(&keys.region(RegionId(id))), Some(RegionId(id)));
            let datanode = NodeKey::datanode(node.cluster, node.id);
            prop_assert_eq!(keys.parse_node_settings(&keys.node_settings(&datanode)), Some(datanode));
            prop_assert_eq!(keys.parse_procedure(&keys.procedure(ProcedureId(id))), Some(ProcedureId(id)));
            prop_assert_eq!(keys.parse_timeline_entry(&keys.timeline_entry(id)), Some(id));
            prop_assert_eq!(keys.parse_term_record(&keys.term_record(Term(id))), Some(Term(id)));
            prop_assert_eq!(keys.parse_term_spare(&keys.term_spare(Term(id))), Some(Term(id)));
        }

        #[test]
        fn no_key_of_somebody_elses_panics(key in ".{0,80}") {
            let keys = Keys::new("/m");
            for key in [key.clone(), format!("/m/v1/node/{key}"), format!("/m/v1/region/{key}"), format!("/m/v1/stats/{key}")] {
                let _ = (keys.parse_node(&key), keys.parse_lease(&key), keys.parse_stats(&key), keys.parse_region(&key));
            }
        }
    }

    #[test]
    fn a_mirror_watches_what_a_leader_begins_with_and_no_stats() {
        let keys = Keys::new("/m");
        let (from, to) = keys.mirror_range();
        let node = NodeKey::datanode(ClusterId(1), NodeId(u64::MAX));
        let inside = |key: String| from <= key && key < to;
        let begun_with =
            [keys.node(&node), keys.lease(&node), keys.region(RegionId(u64::MAX)), keys.region_sequence()];
        let orders =
            [keys.node_settings(&node), keys.failover_settings(), keys.procedure(ProcedureId(u64::MAX))];
        assert!(begun_with.into_iter().chain(orders).chain([keys.embedded_fence()]).all(inside));
        let outside =
            [keys.stats(&node), keys.term_current(), keys.timeline_entry(1), keys.term_record(Term(1))];
        assert!(!outside.into_iter().any(inside));
        assert!(!inside(Keys::new("/m2").node(&node)) && !inside(Keys::new("/a").node(&node)));
    }

    #[test]
    fn the_board_of_routes_watches_routes_and_the_addresses_of_nodes() {
        let keys = Keys::new("/m");
        let (from, to) = keys.route_table_range();
        let node = NodeKey::datanode(ClusterId(1), NodeId(u64::MAX));
        let inside = |key: String| from <= key && key < to;
        let seen =
            [keys.installation(), keys.node(&node), keys.lease(&node), keys.region(RegionId(u64::MAX))];
        assert!(seen.into_iter().all(inside));
        let outside = [keys.stats(&node), keys.region_sequence(), keys.embedded_fence(), keys.term_current()];
        assert!(!outside.into_iter().any(inside));
    }

    /// Checks that the keys of a nested installation are not attributed to the outer one, even if the inner
    /// prefix resembles one of the outer keys.
    #[test]
    fn keys_of_an_installation_below_are_not_ones_own() {
        let node = NodeKey::datanode(ClusterId(1), NodeId(2));
        let some = |keys: &Keys| {
            let single =
                [keys.installation(), keys.term_current(), keys.region_sequence(), keys.failover_settings()];
            let numbered = [keys.region(RegionId(1)), keys.term_record(Term(1)), keys.timeline_entry(1)];
            let of_node = [keys.node(&node), keys.lease(&node), keys.stats(&node), keys.node_settings(&node)];
            let others =
                [keys.candidate(LeaseId(7)), keys.procedure(ProcedureId(3)), keys.term_spare(Term(2))];
            [&single[..], &numbered, &of_node, &others, &[keys.restore_mark(), keys.embedded_fence()]]
                .concat()
        };
        let outer = Keys::new("/db");
        assert!(some(&outer).iter().all(|key| outer.contains(key)));
        for below in ["/db/v1", "/db/v1/region", "/db/v1/election", "/db/v1/term/record"] {
            let inner = some(&Keys::new(below));
            assert!(inner.iter().all(|key| key.starts_with(&outer.all()) && !outer.contains(key)), "{below}");
        }
    }

    #[test]
    fn no_prefix_is_the_beginning_of_another_clusters_keys() {
        let key = Keys::new("/metasrv-2").region(RegionId(1));
        assert!(!key.starts_with(&Keys::new("/metasrv").regions()));
    }
}
