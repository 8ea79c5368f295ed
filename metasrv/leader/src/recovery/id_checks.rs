//! Tells whether the leader may issue region ids.
//!
//! If the store was rolled back and every process was restarted, only the storages know the lost ids. So each term checks
//! each storage that can list its regions once. `metasrv/control/src/monitors/recovery/id_checks.rs` runs the checks.
//!
//! | storage | a new region waits for its check |
//! | --- | --- |
//! | will hold the region | until the check has passed |
//! | any other with a connected datanode | until the check has passed or failed, or has taken 2 s |
//! | cannot be listed, or has no connected datanode | never |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::guard::Rule;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::NodeKey;
use metasrv_core::time::BootTime;

use super::Recovery;

/// Time for which the check of one storage may delay new regions on the others.
const OTHER_STORAGE_WAIT: Duration = Duration::from_secs(2);

/// This term's search of one storage for region ids that the store has never issued.
#[derive(Default)]
pub struct IdCheck {
    /// The start of the first attempt.
    pub began_at: BootTime,
    /// The error of the last attempt. Empty if none has failed.
    pub error: String,
    /// Whether an attempt has finished, and has reported its findings.
    pub is_done: bool,
}

impl Recovery {
    /// Returns the storages that this term has yet to check, each with the connected datanodes that can list it.
    pub fn unchecked_storages(&self) -> BTreeMap<Arc<str>, Vec<NodeKey>> {
        let is_done = |(id, check): (&Arc<str>, &IdCheck)| check.is_done.then(|| Arc::clone(id));
        let done: BTreeSet<Arc<str>> = self.status().id_checks.iter().filter_map(is_done).collect();
        let (mut unchecked, now) = (BTreeMap::<Arc<str>, Vec<NodeKey>>::new(), self.term.now());
        for entry in self.nodes.iter().filter(|entry| entry.process.abilities().lists_stored_regions) {
            if !done.contains(entry.storage.id())
                && self.nodes.contact(&entry, now) == Contact::Heard
                && Rule::StoredIdsAreChecked.is_enabled()
            {
                unchecked.entry(Arc::clone(entry.storage.id())).or_default().push(*entry.key());
            }
        }
        unchecked
    }

    /// Returns whether the last attempt to check a storage has failed.
    pub(crate) fn is_check_failing(&self, storage: &str) -> bool {
        self.status().id_checks.get(storage).is_some_and(|check| !check.is_done && !check.error.is_empty())
    }

    /// Returns why no id above `last` may be issued yet for regions on `targets`, and starts the checks that are missing.
    pub(crate) fn id_obstacle(&self, last: u64, targets: &BTreeSet<NodeKey>) -> Option<String> {
        // The first heartbeat of a datanode tells whether its storage can be checked.
        let is_awaited = |node: &&NodeKey| {
            self.nodes
                .get(node)
                .is_some_and(|entry| self.nodes.contact(&entry, self.term.now()) == Contact::Awaited)
        };
        if let Some(node) = targets.iter().find(is_awaited) {
            return Some(format!("{node:#} has not sent a heartbeat to this leader yet"));
        }
        let storage_of = |node| Some(Arc::clone(self.nodes.get(node)?.storage.id()));
        let needed: BTreeSet<Arc<str>> = targets.iter().filter_map(storage_of).collect();
        let (unchecked, now) = (self.unchecked_storages(), self.term.now());
        let mut status = self.status();
        for storage in unchecked.keys() {
            let why = match status.id_checks.get(storage) {
                None => {
                    status.is_check_wanted = true;
                    self.term.control.wake();
                    ""
                }
                Some(check) if needed.contains(storage) => &check.error,
                Some(check) if check.error.is_empty() && now.since(check.began_at) < OTHER_STORAGE_WAIT => "",
                Some(_) => continue,
            };
            let why = if why.is_empty() { "its datanode has not replied yet" } else { why };
            return Some(format!(
                "the leader must first check storage {storage} for region ids that are in use: {why}"
            ));
        }
        let evidence = &status.rollback;
        let known = evidence.region_id.max(evidence.foreign_region_id);
        (!evidence.is_record_read || evidence.proof.is_some() || known > last).then(|| {
            let why = if status.error.is_empty() { "it has not finished yet" } else { &status.error };
            format!("the leader must first deal with a possible rollback of the metadata store: {why}")
        })
    }
}
