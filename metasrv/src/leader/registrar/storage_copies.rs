//! Recognises a datanode whose storage is a copy of another datanode's, such as a disk snapshot.
//!
//! A copy has the original's storage id. Datanodes on a local file system also report its *instance*: the boot id and the device. Two datanodes that
//! are alive together, with one id and different instances, have different storages. The copy is recorded under a derived id, so regions move
//! neither to it nor from it.
//!
//! | a new process, first match | is recorded |
//! | --- | --- |
//! | reports no instance | under its id |
//! | has the instance on which a copy was detected | as that copy |
//! | has the instance of a node that is recorded under the id | under its id |
//! | belongs to a node that is recorded as a copy | as that copy: a reboot changes the instance, but not the data |
//! | a node with another instance has sent heartbeats since it arrived | as a copy |
//! | such a node is neither lost nor restarted yet | later: both may be on one machine that has rebooted |
//! | otherwise | under its id |
//!
//! A datanode that was cut off when its copy arrived is noticed when it returns. Both then keep the regions that they have.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::detector::Health;
use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_core::time::BootTime;

use super::Request;
use crate::conditions::Kind;
use crate::leader::{Leader, Node};

/// Separates the original id from the instance in a derived id.
const COPY_MARK: &str = "+copy@";

/// Time after a newcomer's arrival from which a heartbeat proves its sender alive. An earlier one may have waited in a queue.
const QUEUE_MARGIN: Duration = Duration::from_millis(100);

/// The storage instances of one node.
#[derive(Default)]
pub struct Instances {
    /// The instance of the recorded process. Empty: none, or not known.
    pub recorded: String,
    /// The instance of the process that waits to be recorded.
    pub successor: String,
    /// The last process that asked for a verdict, and when it first did so, by the leader's listening clock.
    arrival: Option<(Incarnation, Duration)>,
}

/// A process that asks to be recorded.
#[derive(Clone, Copy)]
pub(super) struct Newcomer<'a> {
    pub node: NodeKey,
    pub process: Incarnation,
    /// The storage id that it reports.
    pub storage: &'a str,
    pub instance: &'a str,
}

/// The evidence of all recorded nodes that have a newcomer's storage id.
#[derive(Default)]
struct Evidence {
    is_known_copy: bool,
    is_known_original: bool,
    /// The derived id under which the newcomer's own node is recorded.
    earlier_verdict: Option<Arc<str>>,
    /// The last heartbeat from an original on another instance, by the leader's listening clock.
    rival_heard_at: Duration,
    /// Such an original may still be alive.
    has_rival: bool,
}

fn derived_id(storage: &str, instance: &str) -> Arc<str> {
    format!("{storage}{COPY_MARK}{instance}").into()
}

/// Returns the id of the original, if `storage` is a derived id.
fn original_of(storage: &str) -> Option<&str> {
    storage.split_once(COPY_MARK).map(|(original, _)| original)
}

impl Node {
    /// Returns the storage instance of the recorded process. Empty: none, or not known.
    pub fn storage_instance(&self) -> &str {
        self.instances.as_ref().map_or("", |instances| &instances.recorded)
    }

    /// Sets the storage instance of the recorded process.
    pub(in crate::leader) fn set_storage_instance(&mut self, instance: &str) {
        let instances = || Box::new(Instances { recorded: instance.to_owned(), ..Instances::default() });
        self.instances = (!instance.is_empty()).then(instances);
    }

    /// Returns whether a process on another instance waits to replace the recorded one. The node's heartbeats are then those of that process.
    fn changes_instance(&self) -> bool {
        self.holder.newest() != self.holder.current()
            && self.instances.as_ref().is_some_and(|instances| instances.successor != instances.recorded)
    }
}

impl Leader {
    /// Returns the storage id under which a process is recorded. `None`: not decided yet; the process asks again with its next heartbeat.
    pub(super) fn judge_storage(&self, newcomer: Newcomer<'_>, now: BootTime) -> Option<Arc<str>> {
        let Newcomer { node, process, storage, instance } = newcomer;
        if storage.is_empty() || instance.is_empty() {
            return Some(storage.into());
        }
        let evidence = self.evidence_about(newcomer, now);
        if evidence.is_known_copy {
            return Some(derived_id(storage, instance));
        }
        if evidence.is_known_original {
            return Some(storage.into());
        }
        if evidence.earlier_verdict.is_some() {
            return evidence.earlier_verdict;
        }
        let listened = self.nodes.listening().listened(now);
        let mut entry = self.nodes.get_mut(&node)?;
        let arrival = &mut entry.instances.get_or_insert_default().arrival;
        arrival.take_if(|(earlier, _)| *earlier != process);
        let (_, arrived_at) = *arrival.get_or_insert((process, listened));
        if evidence.rival_heard_at >= arrived_at.saturating_add(QUEUE_MARGIN) {
            return Some(derived_id(storage, instance));
        }
        if evidence.has_rival {
            tracing::info!(%node, storage, instance, "another datanode had this storage on another file system; waiting to see whether it is alive");
            return None;
        }
        Some(storage.into())
    }

    fn evidence_about(&self, newcomer: Newcomer<'_>, now: BootTime) -> Evidence {
        let (listening, as_copy) = (self.nodes.listening(), derived_id(newcomer.storage, newcomer.instance));
        let mut evidence = Evidence::default();
        for other in self.nodes.iter().filter(|other| !other.storage_instance().is_empty()) {
            let (is_own, is_here) =
                (*other.key() == newcomer.node, other.storage_instance() == newcomer.instance);
            if *other.storage == *newcomer.storage {
                evidence.is_known_original |= is_here;
                if is_own || is_here || other.changes_instance() {
                    continue;
                }
                let is_lost = matches!(self.nodes.health(&other, &listening, now), Health::Lost { .. });
                evidence.has_rival |= !is_lost && !other.is_dead();
                if let Some(heartbeats) = other.heartbeats {
                    let heard_at =
                        listening.listened(now).saturating_sub(heartbeats.silence(&listening, now));
                    evidence.rival_heard_at = evidence.rival_heard_at.max(heard_at);
                }
            } else if original_of(&other.storage) == Some(newcomer.storage) {
                evidence.is_known_copy |= other.storage == as_copy;
                if is_own {
                    evidence.earlier_verdict = Some(Arc::clone(&other.storage));
                }
            }
        }
        evidence
    }

    /// Raises `storage_copied` for live copies, and separates copies that were recorded under the original's id.
    pub fn check_storage_copies(&self, now: BootTime) {
        let mut live: BTreeMap<Arc<str>, BTreeMap<String, Sharers>> = BTreeMap::new();
        for entry in self.nodes.iter().filter(|entry| !entry.storage_instance().is_empty()) {
            let has_stream = entry.heartbeats.is_some_and(|heard| heard.has_stream());
            let Some(process) =
                entry.holder.current().filter(|_| has_stream && self.nodes.is_heard(&entry, now))
            else {
                continue;
            };
            if let Some(original) = original_of(&entry.storage) {
                let what = format!(
                    "the datanode has a copy of storage {original}: another datanode was alive with that id on another file system. No region moves between them"
                );
                self.found(Kind::StorageCopied, &entry.key().to_string(), &what, now);
                continue;
            }
            let instances = live.entry(Arc::clone(&entry.storage)).or_default();
            let sharers = instances.entry(entry.storage_instance().to_owned()).or_default();
            sharers.regions = sharers.regions.saturating_add(entry.regions.len());
            sharers.processes.push((process, *entry.key()));
        }
        for (storage, instances) in live.into_iter().filter(|(_, instances)| instances.len() > 1) {
            // The instance with the most regions keeps the id; of equals, that with the oldest process.
            let mut instances = Vec::from_iter(instances);
            instances
                .sort_by_key(|(_, it)| (std::cmp::Reverse(it.regions), it.processes.iter().min().copied()));
            for (instance, sharers) in instances.into_iter().skip(1) {
                for (process, node) in sharers.processes {
                    let storage = derived_id(&storage, &instance);
                    // If the queue is full, the next check repeats the request.
                    drop(self.writer.registrar.try_send(Request::RenameStorage { node, process, storage }));
                }
            }
        }
    }

    /// Clears `storage_copied` for a node that is recorded under an original id.
    pub(super) fn clear_copy_warning(&self, node: &NodeKey, storage: &str) {
        if original_of(storage).is_none() {
            self.metrics.found.clear(Kind::StorageCopied, &node.to_string());
        }
    }
}

/// The live datanodes on one instance.
#[derive(Default)]
struct Sharers {
    regions: usize,
    processes: Vec<(Incarnation, NodeKey)>,
}
