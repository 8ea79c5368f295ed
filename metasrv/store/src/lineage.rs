//! Derives the identity that a replica reports: the installation in its store, and the lineage of that store's content.
//!
//! The route table's watch supplies the installation record, so all replicas of a store learn of a change within milliseconds.
//! Direct reads supply it until the table is loaded.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use metasrv_core::identity::Identity;
use metasrv_proto::admin::InstallationRecord;
use parking_lot::Mutex;

/// Returns a number that identifies the store itself, and that a copy of its content does not have.
type StoreId = Box<dyn Fn() -> u64 + Send + Sync>;

/// The identity of the content of a replica's store.
pub struct StoreIdentity {
    prefix: String,
    store: OnceLock<StoreId>,
    seen: Mutex<KnownIdentities>,
    changes: AtomicU64,
}

/// The store's identity according to the route table's watch, and to the last direct read.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct KnownIdentities {
    watched: Identity,
    read: Identity,
}

impl StoreIdentity {
    /// Creates the identity of a store that has not been read yet.
    pub fn new(prefix: &str) -> StoreIdentity {
        let (seen, changes) = Default::default();
        StoreIdentity { prefix: prefix.to_owned(), store: OnceLock::new(), seen, changes }
    }

    /// Sets the source of the store's own id. Only the first call has an effect.
    pub fn set_store(&self, id: impl Fn() -> u64 + Send + Sync + 'static) {
        self.store.get_or_init(|| Box::new(id));
    }

    /// Returns the identity of the store's content, or [`Identity::UNKNOWN`] if it has no installation.
    pub fn current(&self) -> Identity {
        let KnownIdentities { watched, read } = *self.seen.lock();
        if watched.is_known() { watched } else { read }
    }

    /// Returns the identity for a leader of `installation`. The watch may not have delivered that installation yet.
    pub fn for_leader(&self, installation: u64) -> Identity {
        let KnownIdentities { watched, read } = *self.seen.lock();
        let found = [watched, read].into_iter().find(|identity| identity.installation == installation);
        found.unwrap_or(Identity::new(installation, 0))
    }

    /// Returns a counter that grows whenever the identity may have changed. Takes no lock.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Records the installation that the route table holds, and returns its identity.
    pub(crate) fn set_watched(&self, installation: u64, restore_nonce: u64) -> Identity {
        let identity = self.derive(installation, restore_nonce);
        self.update(|seen| seen.watched = identity);
        identity
    }

    /// Records the result of a direct read.
    pub(crate) fn set_read(&self, record: Option<&InstallationRecord>) {
        let identity = record.map(|record| self.derive(record.installation, record.restore_nonce));
        self.update(|seen| seen.read = identity.unwrap_or_default());
    }

    fn derive(&self, installation: u64, restore_nonce: u64) -> Identity {
        Identity::derive(installation, restore_nonce, &self.prefix, self.store.get().map_or(0, |id| id()))
    }

    fn update(&self, change: impl FnOnce(&mut KnownIdentities)) {
        let mut seen = self.seen.lock();
        let before = *seen;
        change(&mut seen);
        if *seen != before {
            self.changes.fetch_add(1, Ordering::AcqRel);
        }
    }
}

/// Returns the id of an embedded store's directory. A copy of the directory has another id, and a rename keeps it. The device
/// number is left out, because it can change with each boot.
pub fn directory_id(dir: &Path) -> u64 {
    std::fs::metadata(dir).map_or(0, |metadata| {
        let created = metadata.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
        metadata.ino() ^ created.map_or(0, |at| (at.as_secs() ^ u64::from(at.subsec_nanos())) << u32::BITS)
    })
}
