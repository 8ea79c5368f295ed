//! Applies [`metasrv_core::exemption`] to the node table, and stores the exemptions.
//!
//! The registrar makes every change, so no process is recorded between a check and its write.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::exemption::{Admission, Members, admission};
use metasrv_store::schema::record;
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};
use tokio::sync::oneshot;

use super::{Fencing, FencingMode};
use crate::channels::RegistrarRequest;
use crate::nodes::original_storage;

/// Maximum number of exempt storages, which keeps the fencing record below 300 KB.
const MAX_EXEMPT_STORAGES: usize = 1_024;

/// The reason why fencing mode keeps out a datanode that does not fence.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotAdmitted {
    /// The datanode names no storage.
    #[error(
        "fencing mode is on, but this datanode does not report a storage (RegionServer::storage). Report one, or \
         run `metactl fencing off`"
    )]
    NoStorage,
    /// Other datanodes of this storage may write past their leases.
    #[error(
        "fencing mode applies to storage {0}, but this datanode does not fence. Start it like the other datanodes \
         of that storage (a sidecar: with --allow-overlap), or run `metactl fencing off`"
    )]
    StorageFences(String),
    /// No further storage can be exempted.
    #[error("{MAX_EXEMPT_STORAGES} storages are exempt from fencing mode already. Run `metactl fencing off`")]
    TooMany,
    /// The fencing record is being changed, or the store is slow.
    #[error("this datanode does not fence, and its storage is not exempt from fencing mode yet. Retrying")]
    NotYet,
}

/// The storages that switching fencing mode on would exempt.
#[derive(Default)]
pub struct FencingPlan {
    /// Ids of the storages none of whose connected datanodes fences, sorted. Empty if no storage fences.
    pub exempt: Vec<String>,
    /// Whether a connected datanode fences.
    pub has_fencing: bool,
}

impl FencingPlan {
    /// Returns whether the plan exempts a datanode's storage.
    pub fn exempts(&self, storage: &str) -> bool {
        self.exempt.binary_search_by_key(&original_storage(storage), String::as_str).is_ok()
    }
}

impl Fencing {
    /// Returns the datanodes of each storage that `is_wanted` selects. Takes one step per datanode.
    pub fn storage_members(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeMap<String, Members> {
        let mut storages: BTreeMap<String, Members> = BTreeMap::new();
        let mut add = |storage: &str, is_connected, fences, has_regions| {
            let storage = original_storage(storage);
            if let Some(members) = storages.get_mut(storage) {
                members.add(is_connected, fences, has_regions);
            } else if !storage.is_empty() && is_wanted(storage) {
                storages.entry(storage.to_owned()).or_default().add(is_connected, fences, has_regions);
            }
        };
        for node in self.nodes.datanodes() {
            let (fences, elsewhere) = (node.process.abilities().fences, node.regions.without_data());
            add(
                node.storage.reported_id(),
                node.liveness.has_stream(),
                fences,
                node.regions.len() > elsewhere.len(),
            );
            elsewhere.iter().for_each(|region| add(node.storage_of(*region), false, false, true));
        }
        storages
    }

    fn members_of(&self, storage: &str) -> Members {
        self.storage_members(|it| it == storage).remove(storage).unwrap_or_default()
    }

    /// Returns the exemptions with which fencing mode would be switched on now.
    pub fn plan_fencing(&self) -> FencingPlan {
        let mut storages = self.storage_members(|_| true);
        let has_fencing = storages.values().any(|members| members.has_fencing);
        storages.retain(|_, members| has_fencing && members.has_unfenced && !members.has_fencing);
        FencingPlan { exempt: storages.into_keys().take(MAX_EXEMPT_STORAGES).collect(), has_fencing }
    }

    /// Returns whether the storage of a datanode that does not fence must be exempted before it is admitted.
    ///
    /// # Errors
    /// The datanode must be rejected.
    pub fn needs_exemption(&self, storage: &str) -> Result<bool, NotAdmitted> {
        match self.state() {
            FencingMode::Off => return Ok(false),
            FencingMode::Enabling if !storage.is_empty() => return Err(NotAdmitted::NotYet),
            _ if self.closing.read().as_deref() == Some(storage) => return Err(NotAdmitted::NotYet),
            _ => {}
        }
        match admission(storage, self.is_exempt(storage), || self.members_of(storage)) {
            Admission::Admit => Ok(false),
            Admission::Reject if storage.is_empty() => Err(NotAdmitted::NoStorage),
            Admission::Reject => Err(NotAdmitted::StorageFences(storage.to_owned())),
            _ if self.record.read().exempt_storages.len() >= MAX_EXEMPT_STORAGES => Err(NotAdmitted::TooMany),
            Admission::ExemptFirst => Ok(true),
        }
    }

    /// Has the registrar exempt a storage if that is safe, and waits up to `timeout` for it.
    pub async fn request_exemption(&self, storage: &str, timeout: Duration) {
        let (done, ended) = oneshot::channel();
        let request = RegistrarRequest::Exempt { storage: storage.to_owned(), done };
        if self.term.registrar.try_send(request).is_ok() {
            // The caller checks the result with `needs_exemption`.
            let _ = tokio::time::timeout(timeout, ended).await;
        }
    }

    /// Has the registrar end a storage's exemption if that is safe.
    pub fn request_end_of_exemption(&self, storage: String) {
        // If the queue is full, the next check repeats the request.
        drop(self.term.registrar.try_send(RegistrarRequest::EndExemption(storage)));
    }

    pub(crate) async fn exempt(&self, storage: String) -> Result<(), CommitError> {
        if !self.begin_change() {
            return Ok(());
        }
        let mut result = Ok(());
        if self.needs_exemption(&storage) == Ok(true) {
            tracing::info!(term = %self.term.number(), storage, "exempting a storage from fencing mode, because it does not fence");
            result = self.store_exemptions(|exempt| exempt.push(storage)).await;
        }
        self.end_change();
        result
    }

    pub(crate) async fn end_exemption(&self, storage: String) -> Result<(), CommitError> {
        if !self.begin_change() {
            return Ok(());
        }
        let mut result = Ok(());
        *self.closing.write() = Some(storage.clone());
        if self.is_exempt(&storage) && self.members_of(&storage).may_end_exemption() {
            tracing::info!(term = %self.term.number(), storage, "ending a storage's exemption from fencing mode");
            result = self.store_exemptions(|exempt| exempt.retain(|it| *it != storage)).await;
        }
        *self.closing.write() = None;
        self.end_change();
        result
    }

    async fn store_exemptions(&self, change: impl FnOnce(&mut Vec<String>)) -> Result<(), CommitError> {
        let mut stored = self.record.read().clone();
        change(&mut stored.exempt_storages);
        let change = Change::Put { key: self.term.keys().fencing(), value: record::encode_fencing(&stored) };
        let revision =
            self.term.writer.commit(vec![Write { change, expected_mod_revision: self.revision() }]).await?;
        self.set_stored(Some(stored), revision);
        Ok(())
    }
}
