//! Detects a datanode whose storage is a copy of another datanode's, such as a disk snapshot.
//!
//! A copy has the original's storage id. Datanodes on a local file system also report its *instance*: the
//! boot id and the device. Two datanodes that are alive at the same time with one id and different instances
//! have different storages. The copy is recorded under a derived id, so regions move neither to it nor from
//! it.
//!
//! The instance of a database is its server. A datanode that fails its storage checks does not prove that server alive,
//! so it is no rival: a standby may have replaced the server.
//!
//! | case for a new process (first match wins) | the process is recorded |
//! | --- | --- |
//! | it reports no instance | under its reported id |
//! | a node on its instance is recorded as a copy | as that copy |
//! | a node with the same instance is recorded under the id | under its reported id |
//! | its node is recorded as a copy | as that copy: a reboot changes the instance, but not the data |
//! | a node with another instance has sent heartbeats since the process arrived | as a copy |
//! | a node with another instance is neither lost nor restarted yet | later: both may be on one machine that has rebooted |
//! | otherwise | under its reported id |
//!
//! A datanode that was partitioned away when its copy arrived is detected when it returns. Both then keep
//! their current regions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_core::served::SERVER_INSTANCE_PREFIX;
use metasrv_core::time::BootTime;

use super::Registrar;
use crate::channels::{PendingProcess, RegistrarRequest};
use crate::nodes::{Node, derived_id, original_id};

/// Minimum time after a new process's arrival for another node's heartbeat to prove that node alive. An
/// earlier heartbeat may have waited in a queue.
const QUEUE_MARGIN: Duration = Duration::from_millis(100);

/// Facts about the recorded nodes that have a new process's storage id on another instance.
#[derive(Default)]
struct CopyEvidence {
    /// Time of the last heartbeat from a node with the original id on another instance, on the leader's
    /// silence clock.
    rival_heartbeat_at: Duration,
    /// Whether a node with the original id on another instance may still be alive.
    has_rival: bool,
}

impl Registrar {
    /// Returns the storage id under which to record a process. Returns `None` if that is not decided yet, and
    /// the process's next heartbeat retries.
    pub(super) fn resolve_storage_id(&self, newcomer: &PendingProcess, now: BootTime) -> Option<Arc<str>> {
        let PendingProcess { node, process, ref record, .. } = *newcomer;
        let (storage, instance) = (&*record.storage, &*record.storage_instance);
        if storage.is_empty() || instance.is_empty() {
            return Some(storage.into());
        }
        let as_copy = derived_id(storage, instance);
        if self.storages.has_storage(&as_copy) {
            return Some(as_copy);
        }
        if self.storages.has_instance(storage, instance) {
            return Some(storage.into());
        }
        let is_copy =
            |own: &Node| !own.storage.instance().is_empty() && original_id(own.storage.id()) == Some(storage);
        if let Some(own) = self.nodes.get(&node).filter(|own| is_copy(own)) {
            return Some(Arc::clone(own.storage.id()));
        }
        // A copy keeps the id from its first instance.
        if let Some(peer) = self.nodes.iter().find(|it| it.storage.instance() == instance && is_copy(it)) {
            return Some(Arc::clone(peer.storage.id()));
        }
        let evidence = self.collect_copy_evidence(newcomer, now);
        let listened = self.nodes.silence_clock().elapsed(now);
        let arrived_at = self.nodes.get_mut(&node)?.storage.record_copy_check(process, listened);
        if evidence.rival_heartbeat_at >= arrived_at.saturating_add(QUEUE_MARGIN) {
            return Some(as_copy);
        }
        if evidence.has_rival {
            tracing::info!(%node, storage, instance, "another datanode reported this storage id on a different file system; checking whether \
                 that datanode is alive");
            return None;
        }
        Some(storage.into())
    }

    fn collect_copy_evidence(&self, newcomer: &PendingProcess, now: BootTime) -> CopyEvidence {
        let (listening, mut evidence) = (self.nodes.silence_clock(), CopyEvidence::default());
        for key in self.storages.nodes(&newcomer.record.storage).iter().filter(|key| **key != newcomer.node) {
            // The heartbeats of a node whose successor waits on another instance are those of that successor.
            let is_moving = |it: &Node| it.process.has_successor() && it.storage.has_other_successor();
            let Some(other) =
                self.nodes.get(key).filter(|other| !is_moving(other) && !has_lost_server(other))
            else {
                continue;
            };
            evidence.has_rival |= !self.nodes.is_down(&other, now);
            if let Some(heartbeats) = other.liveness.heartbeats() {
                let heard_at = listening.elapsed(now).saturating_sub(heartbeats.silence(&listening, now));
                evidence.rival_heartbeat_at = evidence.rival_heartbeat_at.max(heard_at);
            }
        }
        evidence
    }

    /// Raises the `storage_copied` condition for live copies, and gives a derived id to copies that were
    /// recorded under the original's id.
    pub fn check_storage_copies(&self, now: BootTime) {
        let mut live: BTreeMap<Arc<str>, BTreeMap<String, InstanceUsers>> = BTreeMap::new();
        let mut copies = Vec::new();
        for entry in self.nodes.iter().filter(|it| !it.storage.instance().is_empty() && !has_lost_server(it))
        {
            let has_stream = entry.liveness.has_stream();
            let Some(process) =
                entry.process.current().filter(|_| has_stream && self.nodes.is_alive(&entry, now))
            else {
                continue;
            };
            if let Some(original) = original_id(entry.storage.id()) {
                copies.push((*entry.key(), original.to_owned(), is_on_server(&entry)));
                continue;
            }
            let instances = live.entry(Arc::clone(entry.storage.id())).or_default();
            let sharers = instances.entry(entry.storage.instance().to_owned()).or_default();
            sharers.regions = sharers.regions.saturating_add(entry.regions.len());
            sharers.processes.push((process, *entry.key()));
        }
        for (node, original, is_on_server) in copies {
            // A database cannot be mounted again. Without its original, it is a storage like any other.
            if is_on_server && !live.contains_key(original.as_str()) {
                self.term.found().clear(Kind::StorageCopied, &node.to_string());
                continue;
            }
            let place = if is_on_server { "database server" } else { "file system" };
            let what = format!(
                "the datanode has a copy of storage {original}: another live datanode reported the \
                 same id on a different {place}. No region moves between the two"
            );
            self.term.found().raise(Kind::StorageCopied, &node.to_string(), &what, now);
        }
        for (storage, instances) in live.into_iter().filter(|(_, instances)| instances.len() > 1) {
            // The instance with the most regions keeps the storage id. On a tie, the one with the oldest
            // process keeps it.
            let mut instances = Vec::from_iter(instances);
            instances
                .sort_by_key(|(_, it)| (std::cmp::Reverse(it.regions), it.processes.iter().min().copied()));
            for (instance, sharers) in instances.into_iter().skip(1) {
                for (process, node) in sharers.processes {
                    let storage = derived_id(&storage, &instance);
                    // If the queue is full, the next check repeats the request.
                    let request = RegistrarRequest::RenameStorage { node, process, storage };
                    drop(self.term.registrar.try_send(request));
                }
            }
        }
    }

    /// Clears the `storage_copied` condition for a node that is recorded under an original storage id.
    pub(super) fn clear_copy_warning(&self, node: &NodeKey, storage: &str) {
        if original_id(storage).is_none() {
            self.term.found().clear(Kind::StorageCopied, &node.to_string());
        }
    }
}

fn is_on_server(node: &Node) -> bool {
    node.storage.instance().starts_with(SERVER_INSTANCE_PREFIX)
}

fn has_lost_server(node: &Node) -> bool {
    is_on_server(node) && node.health.vitals().has_failed_last_check()
}

/// The live datanodes that share one storage instance.
#[derive(Default)]
struct InstanceUsers {
    regions: usize,
    processes: Vec<(Incarnation, NodeKey)>,
}
