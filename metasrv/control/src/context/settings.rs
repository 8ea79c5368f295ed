//! Operator settings for datanodes, failover and balancing. Memory mirrors the store, and only fenced writes change
//! a setting.
//!
//! | setting | record | ends |
//! | --- | --- | --- |
//! | a datanode is cordoned | `order/node/…` | on uncordon |
//! | a restart is announced | `order/node/…` | on expiry, on withdrawal, or when a new process is admitted |
//! | a datanode is decommissioned | `order/node/…` | on uncordon, or after 1,000 later decommissions |
//! | failovers are paused | `order/failover` | on expiry or resume |
//! | failovers override the brake | `order/failover` | on expiry, or on the next pause or resume |
//! | maintenance | `order/failover` | when it is switched off |
//! | the mode of balancing | `order/balance` | on reset |
//!
//! A record stores the remaining duration of a setting, because the next leader may have a different wall
//! clock. The duration is converted to boot time once, when the setting is made or loaded, and is rewritten
//! periodically. A leader change therefore extends a setting by at most one renewal interval.
//!
//! A change takes three steps, because the control loop does not wait for the store. A method of
//! [`OperatorSettings`] prepares the change and locks its record. The caller commits the write on a
//! background task. Then [`OperatorSettings::on_committed`] applies the change, or a failed change is
//! dropped. Commands for a locked record wait in the command queue.

mod balance;
mod commit;
mod departed;
mod record;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use metasrv_core::failover_brake::FailoverBrake;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{BalanceOrderRecord, FailoverOrderRecord, NodeOrderRecord};

pub use balance::BalanceMode;
pub use commit::{CommitResult, ReportTarget, commit, commit_decommission};
pub use departed::MAX_CHANGES_PER_CHECK;
use metasrv_base::actor::Actor;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::Versioned;
use metasrv_store::store::fenced::Write;
use metasrv_store::store::{Change as StoreChange, Record};
pub use record::ChangeOrigin;

use record::{
    FailoverSetting, NodeSetting, deadline_after, decode_or_default, load_failover_setting,
    load_node_setting, put_record,
};

/// Delay before retrying the removal of an expired record. Such a record has no effect, so its removal is not
/// urgent.
const REMOVAL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The committed operator settings.
#[derive(Default)]
pub struct OperatorSettings {
    nodes: BTreeMap<NodeKey, NodeSetting>,
    failover: FailoverSetting,
    balance: balance::BalanceSetting,
    /// The lock on each record that has a change in flight. Dropping the change releases the lock.
    changing: BTreeMap<SettingSubject, Weak<()>>,
    /// Expired records are not removed before this time, because the last write failed.
    removal_retry_at: BootTime,
    /// Number of committed changes in this term.
    version: u64,
}

/// Identifies the record of one operator setting.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum SettingSubject {
    /// The setting of one datanode.
    Node(NodeKey),
    /// The failover setting, which applies to all clusters.
    Failover,
    /// The mode of balancing, which applies to all clusters.
    Balance,
}

/// A prepared change of an operator setting that is not committed yet.
#[derive(Debug)]
#[must_use = "the change takes effect only if it is committed"]
pub struct SettingChange {
    setting: NewSetting,
    /// Prevents other changes of the same record while this one exists.
    _locked: Arc<()>,
}

#[derive(Debug)]
enum NewSetting {
    /// The new setting of a datanode. `None` deletes the setting.
    Node(NodeKey, Option<NodeSetting>),
    Failover(FailoverSetting),
    /// The new mode of balancing. `None` deletes the setting.
    Balance(Option<BalanceOrderRecord>),
}

impl SettingChange {
    fn subject(&self) -> SettingSubject {
        match self.setting {
            NewSetting::Node(node, _) => SettingSubject::Node(node),
            NewSetting::Failover(_) => SettingSubject::Failover,
            NewSetting::Balance(_) => SettingSubject::Balance,
        }
    }
}

impl OperatorSettings {
    /// Loads the settings that earlier terms stored.
    pub fn load(
        nodes: Vec<(NodeKey, Versioned<NodeOrderRecord>)>,
        failover: Option<Versioned<FailoverOrderRecord>>,
        now: BootTime,
        wall_ms: u64,
    ) -> OperatorSettings {
        let nodes = nodes.into_iter().map(|(node, held)| (node, load_node_setting(held, now, wall_ms)));
        let failover = failover.map(|held| load_failover_setting(held, now, wall_ms)).unwrap_or_default();
        OperatorSettings { nodes: nodes.collect(), failover, ..OperatorSettings::default() }
    }

    /// Returns whether the datanode is cordoned, so that it gets no new regions.
    pub fn is_cordoned(&self, node: &NodeKey) -> bool {
        self.nodes.get(node).is_some_and(|setting| setting.record.cordoned)
    }

    /// Returns the deadline of the datanode's announced restart, or `None` if no announcement is in effect.
    pub fn restarts_until(&self, node: &NodeKey, now: BootTime) -> Option<BootTime> {
        self.nodes.get(node).map(|setting| setting.restarting_until).filter(|until| now < *until)
    }

    /// Returns the stored setting of a datanode.
    pub fn node_record(&self, node: &NodeKey) -> Option<&NodeOrderRecord> {
        self.nodes.get(node).map(|setting| &setting.record)
    }

    /// Ends the announced restarts of datanodes that have a newer recorded process. No write is needed,
    /// because the next leader derives the same result from the store.
    pub fn end_restarts(&mut self, epoch_of: impl Fn(&NodeKey) -> Option<u64>, now: BootTime) {
        for (node, setting) in self.nodes.iter_mut().filter(|(_, setting)| now < setting.restarting_until) {
            let announced = setting.record.restarting_node_epoch;
            if announced != 0 && epoch_of(node) > Some(announced) {
                setting.restarting_until = now;
            }
        }
    }

    /// Returns the datanodes of a cluster that have an announced restart, each with its deadline.
    pub fn restarting_nodes(&self, cluster: ClusterId, now: BootTime) -> BTreeMap<NodeId, BootTime> {
        let of_cluster = self.nodes.iter().filter(|(node, _)| node.cluster == cluster);
        of_cluster
            .filter(|(_, setting)| now < setting.restarting_until)
            .map(|(node, setting)| (node.id, setting.restarting_until))
            .collect()
    }

    /// Returns a number that changes with every committed change.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns whether maintenance mode is on, which stops all automatic moves.
    pub fn maintenance(&self) -> bool {
        self.failover.record.maintenance
    }

    /// Returns the failover setting, with an expired pause or resume cleared.
    pub fn failover_record(&self, now: BootTime) -> FailoverOrderRecord {
        let FailoverSetting { record, paused_until, resumed_until, .. } = &self.failover;
        let if_active = |until: BootTime, wall_ms| if now < until { wall_ms } else { 0 };
        let paused_until_ms = if_active(*paused_until, record.paused_until_ms);
        let resumed_until_ms = if_active(*resumed_until, record.resumed_until_ms);
        if paused_until_ms == 0 && resumed_until_ms == 0 && !record.maintenance {
            // The reason for an expired setting would be misleading, so omit it too.
            return FailoverOrderRecord::default();
        }
        FailoverOrderRecord { paused_until_ms, resumed_until_ms, ..record.clone() }
    }

    /// Passes the operator's pause or resume, or the end of either, to the brake.
    pub fn apply_to(&self, brake: &mut FailoverBrake, now: BootTime) {
        let FailoverSetting { record, paused_until, resumed_until, .. } = &self.failover;
        if now < *paused_until {
            brake.pause(*paused_until, record.reason.clone());
        } else {
            brake.resume(*resumed_until);
        }
    }

    /// Prepares to cordon or uncordon a datanode. Returns `None` if the datanode is already in that state.
    pub fn set_cordon(
        &mut self,
        keys: &Keys,
        node: NodeKey,
        cordoned: bool,
        origin: ChangeOrigin<'_>,
    ) -> Option<(Write, SettingChange)> {
        let setting = self.nodes.get(&node).cloned().unwrap_or_default();
        if setting.record.cordoned == cordoned {
            return None;
        }
        // A cordon or uncordon also clears the decommissioned mark.
        let record = NodeOrderRecord { cordoned, decommissioned: false, ..setting.record.clone() };
        Some(self.change_node(keys, node, NodeSetting { record, ..setting }, origin))
    }

    /// Prepares to announce a restart of the datanode process with the given epoch. [`Duration::ZERO`]
    /// withdraws an announcement, and returns `None` if there is none.
    pub fn announce_restart(
        &mut self,
        keys: &Keys,
        (node, restarting_node_epoch): (NodeKey, u64),
        duration: Duration,
        origin: ChangeOrigin<'_>,
    ) -> Option<(Write, SettingChange)> {
        let setting = self.nodes.get(&node).cloned().unwrap_or_default();
        if duration.is_zero() && setting.restarting_until == BootTime::ZERO {
            return None;
        }
        let restarting_until = deadline_after(duration, origin.now);
        let record = NodeOrderRecord { restarting_node_epoch, ..setting.record.clone() };
        Some(self.change_node(keys, node, NodeSetting { record, restarting_until, ..setting }, origin))
    }

    /// Prepares to delete the setting of a datanode. Returns `None` if the datanode has none.
    pub fn delete_node_setting(&mut self, keys: &Keys, node: NodeKey) -> Option<(Write, SettingChange)> {
        let revision = self.nodes.get(&node)?.revision;
        let change = StoreChange::Delete { key: keys.node_settings(&node) };
        let write = Write { change, expected_mod_revision: revision };
        Some((write, self.begin_change(NewSetting::Node(node, None))))
    }

    /// Prepares to delete one record that holds only an expired restart announcement, if there is such a
    /// record.
    pub fn remove_expired(
        &mut self,
        keys: &Keys,
        now: BootTime,
    ) -> Option<(NodeKey, (Write, SettingChange))> {
        if now < self.removal_retry_at {
            return None;
        }
        let is_expired = |setting: &NodeSetting| !setting.record.cordoned && setting.restarting_until <= now;
        let is_free = |node: &NodeKey| !self.is_changing(SettingSubject::Node(*node));
        let node = self
            .nodes
            .iter()
            .find(|(node, setting)| is_expired(setting) && is_free(node))
            .map(|(node, _)| *node)?;
        Some((node, self.delete_node_setting(keys, node)?))
    }

    /// Prepares to pause failovers for the given duration.
    pub fn pause(
        &mut self,
        keys: &Keys,
        duration: Duration,
        origin: ChangeOrigin<'_>,
    ) -> (Write, SettingChange) {
        let (paused_until, resumed_until) = (deadline_after(duration, origin.now), BootTime::ZERO);
        let setting = FailoverSetting { paused_until, resumed_until, ..self.failover.clone() };
        self.change_failover(keys, setting, origin)
    }

    /// Prepares to end a pause, and to override the brake for the given duration.
    pub fn resume(
        &mut self,
        keys: &Keys,
        duration: Duration,
        origin: ChangeOrigin<'_>,
    ) -> (Write, SettingChange) {
        let (paused_until, resumed_until) = (BootTime::ZERO, deadline_after(duration, origin.now));
        let setting = FailoverSetting { paused_until, resumed_until, ..self.failover.clone() };
        self.change_failover(keys, setting, origin)
    }

    /// Prepares to switch maintenance mode on or off. Returns `None` if the mode would not change.
    pub fn set_maintenance(
        &mut self,
        keys: &Keys,
        on: bool,
        origin: ChangeOrigin<'_>,
    ) -> Option<(Write, SettingChange)> {
        if self.failover.record.maintenance == on {
            return None;
        }
        let record = FailoverOrderRecord { maintenance: on, ..self.failover.record.clone() };
        let setting = FailoverSetting { record, ..self.failover.clone() };
        Some(self.change_failover(keys, setting, origin))
    }

    /// Applies a change that was committed at `revision`.
    pub fn on_committed(&mut self, change: SettingChange, revision: i64) {
        self.version = self.version.wrapping_add(1);
        self.changing.remove(&change.subject());
        match change.setting {
            NewSetting::Node(node, Some(setting)) => {
                drop(self.nodes.insert(node, NodeSetting { revision, ..setting }))
            }
            NewSetting::Node(node, None) => drop(self.nodes.remove(&node)),
            NewSetting::Failover(setting) => self.failover = FailoverSetting { revision, ..setting },
            NewSetting::Balance(record) => {
                self.balance.stored = record.map(|value| Versioned { value, revision })
            }
        }
    }

    /// Discards a change that conflicted, and adopts the stored record. Only a writer outside metasrv can
    /// cause such a conflict.
    pub fn on_conflict(
        &mut self,
        change: SettingChange,
        found: Option<&Record>,
        now: BootTime,
        wall_ms: u64,
    ) {
        let subject = change.subject();
        drop(change);
        tracing::error!(
            ?subject,
            "an operator setting was changed in the store by another writer; using the stored value"
        );
        match subject {
            SettingSubject::Node(node) => match found {
                Some(found) => {
                    drop(self.nodes.insert(node, load_node_setting(decode_or_default(found), now, wall_ms)))
                }
                None => drop(self.nodes.remove(&node)),
            },
            SettingSubject::Failover => {
                let setting =
                    found.map(|found| load_failover_setting(decode_or_default(found), now, wall_ms));
                self.failover = setting.unwrap_or_default();
            }
            SettingSubject::Balance => self.balance.stored = found.map(decode_or_default),
        }
    }

    /// Discards a change that failed, and delays the removal of expired records. Just after leadership ends
    /// every write fails at once, so without the delay the control loop would spin.
    pub fn on_failed(&mut self, change: SettingChange, now: BootTime) {
        drop(change);
        self.removal_retry_at = now + REMOVAL_RETRY_DELAY;
    }

    /// Returns whether a change of this record is in flight.
    pub fn is_changing(&self, subject: SettingSubject) -> bool {
        self.changing.get(&subject).is_some_and(|held| held.strong_count() > 0)
    }

    fn begin_change(&mut self, what: NewSetting) -> SettingChange {
        let locked = Arc::new(());
        let held = Arc::downgrade(&locked);
        let change = SettingChange { setting: what, _locked: locked };
        self.changing.insert(change.subject(), held);
        change
    }

    fn change_node(
        &mut self,
        keys: &Keys,
        node: NodeKey,
        setting: NodeSetting,
        origin: ChangeOrigin<'_>,
    ) -> (Write, SettingChange) {
        // A datanode that is neither cordoned nor restarting needs no record.
        if !setting.record.cordoned && setting.restarting_until <= origin.now && setting.revision != 0 {
            let change = StoreChange::Delete { key: keys.node_settings(&node) };
            let write = Write { change, expected_mod_revision: setting.revision };
            return (write, self.begin_change(NewSetting::Node(node, None)));
        }
        let record = NodeOrderRecord {
            reason: origin.reason.to_owned(),
            actor: Actor::current().name.to_string(),
            at_ms: origin.wall_ms,
            term: origin.term.0,
            ..setting.record_at(origin.now, origin.wall_ms)
        };
        let write = put_record(keys.node_settings(&node), &record, setting.revision);
        let setting = NodeSetting { record, renewed_at: Some(origin.now), ..setting };
        (write, self.begin_change(NewSetting::Node(node, Some(setting))))
    }

    fn change_failover(
        &mut self,
        keys: &Keys,
        setting: FailoverSetting,
        origin: ChangeOrigin<'_>,
    ) -> (Write, SettingChange) {
        let record = FailoverOrderRecord {
            reason: origin.reason.to_owned(),
            actor: Actor::current().name.to_string(),
            at_ms: origin.wall_ms,
            term: origin.term.0,
            ..setting.record_at(origin.now, origin.wall_ms)
        };
        let write = put_record(keys.failover_settings(), &record, setting.revision);
        let setting = FailoverSetting { record, renewed_at: Some(origin.now), ..setting };
        (write, self.begin_change(NewSetting::Failover(setting)))
    }
}

#[cfg(test)]
mod tests;
