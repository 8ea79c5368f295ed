//! Settings that remember decommissioned datanodes, so that one that comes back gets no regions.

use metasrv_core::id::NodeKey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::NodeOrderRecord;
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::fenced::Write;

use super::record::NodeSetting;
use super::{ChangeOrigin, OperatorSettings, SettingChange, SettingSubject};

/// Maximum number of decommissioned datanodes that are remembered, about 100 KB in the store. A machine comes
/// back within days, or never.
const MAX_DECOMMISSIONED: usize = 1_000;

/// Maximum number of setting changes of one kind that a periodic check starts. They take the store a few
/// milliseconds.
pub const MAX_CHANGES_PER_CHECK: usize = 64;

impl OperatorSettings {
    /// Prepares to mark a cordoned datanode as decommissioned. Returns `None` if the datanode is not
    /// cordoned.
    pub fn mark_decommissioned(
        &mut self,
        keys: &Keys,
        node: NodeKey,
        origin: ChangeOrigin<'_>,
    ) -> Option<(Write, SettingChange)> {
        let setting = self.nodes.get(&node).filter(|setting| setting.record.cordoned)?.clone();
        let record = NodeOrderRecord { decommissioned: true, ..setting.record.clone() };
        let setting = NodeSetting { record, restarting_until: BootTime::ZERO, ..setting };
        Some(self.change_node(keys, node, setting, origin))
    }

    /// Prepares to clear the decommissioned mark of a datanode that came back. The datanode stays cordoned.
    pub fn mark_returned(
        &mut self,
        keys: &Keys,
        node: NodeKey,
        origin: ChangeOrigin<'_>,
    ) -> Option<(Write, SettingChange)> {
        let setting = self.nodes.get(&node)?.clone();
        let record = NodeOrderRecord { decommissioned: false, ..setting.record.clone() };
        Some(self.change_node(keys, node, NodeSetting { record, ..setting }, origin))
    }

    /// Returns whether the datanode was decommissioned and has not come back.
    pub fn is_decommissioned(&self, node: &NodeKey) -> bool {
        self.nodes.get(node).is_some_and(|setting| setting.record.decommissioned)
    }

    /// Returns the decommissioned datanodes with the revisions of their records. Skips records with a change
    /// in flight.
    pub fn all_decommissioned(&self) -> impl Iterator<Item = (i64, NodeKey)> {
        let entries = self.nodes.iter().filter(|(_, setting)| setting.record.decommissioned);
        entries
            .filter(|(node, _)| !self.is_changing(SettingSubject::Node(**node)))
            .map(|(node, setting)| (setting.revision, *node))
    }

    /// Returns the oldest decommissioned datanodes beyond [`MAX_DECOMMISSIONED`], at most
    /// [`MAX_CHANGES_PER_CHECK`].
    pub fn excess_decommissioned(&self) -> Vec<NodeKey> {
        let mut entries: Vec<(i64, NodeKey)> = self.all_decommissioned().collect();
        let surplus = entries.len().saturating_sub(MAX_DECOMMISSIONED);
        entries.sort_unstable();
        entries.into_iter().take(surplus.min(MAX_CHANGES_PER_CHECK)).map(|(_, node)| node).collect()
    }
}
