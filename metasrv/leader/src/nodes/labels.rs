//! A node's description of itself: its address, its version, its location and its capacity.

use metasrv_core::id::Incarnation;
use metasrv_core::placement::USUAL_WEIGHT;
use metasrv_proto::admin::NodeLeaseRecord;
use metasrv_proto::meta::NodeInfo;

use super::sparse::Sparse;

/// Keeps what a node's latest heartbeat says about it. A text that was not reported is empty.
#[derive(Default)]
pub struct Labels {
    addr: Box<str>,
    sender: Option<Incarnation>,
    version: Box<str>,
    commit: Sparse<String>,
    hostname: Box<str>,
    zone: String,
    host: String,
    keyspaces: Sparse<Vec<String>>,
    weight: u32,
    max_regions: u32,
    port_has_tls: bool,
}

impl Labels {
    readers! {
        /// The node's service address, as `host:port`.
        addr: &str,
        /// The process that sent the latest heartbeat.
        sender: Option<Incarnation>,
        /// The node's software version.
        version: &str,
        /// The commit that the node was built from.
        commit: &str,
        /// The node's host name.
        hostname: &str,
        /// The node's zone label.
        zone: &str,
        /// The node's machine label.
        host: &str,
        /// The names of the keyspaces that the node serves. Empty means all keyspaces.
        keyspaces: &[String],
        /// The node's capacity relative to other nodes. 0 if not reported.
        weight: u32,
        /// The maximum number of regions on the node. 0 means no limit.
        max_regions: u32,
        /// Whether the node has announced that its port expects TLS.
        port_has_tls: bool,
    }

    /// Returns [`Labels::max_regions`] as a count.
    pub fn region_limit(&self) -> usize {
        usize::try_from(self.max_regions).unwrap_or(usize::MAX)
    }

    /// Returns the node's capacity in the units that placement uses.
    pub fn capacity(&self) -> u32 {
        match self.weight {
            0 => USUAL_WEIGHT,
            weight => weight.saturating_mul(USUAL_WEIGHT),
        }
    }

    /// Records the address and the process of a heartbeat. Returns whether either has changed.
    pub(crate) fn record_sender(&mut self, addr: &str, process: Option<Incarnation>) -> bool {
        let has_changed = *self.addr != *addr || (process.is_some() && self.sender != process);
        if has_changed {
            (self.addr, self.sender) = (addr.into(), process.or(self.sender));
        }
        has_changed
    }

    /// Records that a new process is about to send the heartbeats.
    pub(super) fn record_restart(&mut self, process: Incarnation) {
        self.sender = Some(process);
    }

    /// Records the labels of a heartbeat. Returns whether clients must connect in another way.
    pub(crate) fn record_info(&mut self, info: &NodeInfo) -> bool {
        (self.version, self.hostname) = (info.version.as_str().into(), info.hostname.as_str().into());
        self.commit.assign(&info.git_commit);
        self.zone.clone_from(&info.zone);
        self.host.clone_from(&info.host);
        (self.weight, self.max_regions) = (info.weight, info.max_regions);
        self.keyspaces.assign(&info.keyspaces);
        std::mem::replace(&mut self.port_has_tls, info.port_has_tls) != info.port_has_tls
    }

    /// Loads the labels from the lease record of an earlier term. Returns the process that they describe.
    pub(super) fn inherit(&mut self, record: NodeLeaseRecord) -> Incarnation {
        (self.addr, self.zone, self.host) = (record.addr.into(), record.zone, record.host);
        (self.version, self.hostname) = (record.version.into(), record.hostname.into());
        (self.weight, self.max_regions) = (record.weight, record.max_regions);
        self.keyspaces.assign(&record.keyspaces);
        self.port_has_tls = record.port_has_tls;
        *self.sender.get_or_insert(Incarnation { epoch: record.node_epoch, nonce: 0 })
    }

    /// Returns a lease record that has only the labels.
    pub(super) fn to_record(&self) -> NodeLeaseRecord {
        NodeLeaseRecord {
            addr: self.addr.to_string(),
            node_epoch: self.sender.map_or(0, |process| process.epoch),
            version: self.version.to_string(),
            hostname: self.hostname.to_string(),
            zone: self.zone.clone(),
            host: self.host.clone(),
            weight: self.weight,
            keyspaces: self.keyspaces.clone(),
            max_regions: self.max_regions,
            port_has_tls: self.port_has_tls,
            ..NodeLeaseRecord::default()
        }
    }
}
