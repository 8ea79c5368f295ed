//! A hook around a replica's access to etcd.

use std::sync::Arc;

use metasrv_store::store::Store;
use metasrv_store::store::reflector::ReflectorSource;

/// Wraps a replica's access to etcd. Benchmarks use this to present more routes than they would write to a
/// real etcd.
pub trait StoreWrapper: Send + Sync {
    /// Wraps the store used for reads and transactions.
    fn store(&self, store: Arc<dyn Store>) -> Arc<dyn Store>;

    /// Wraps the source used to list and watch a key range.
    fn source(&self, source: Arc<dyn ReflectorSource>) -> Arc<dyn ReflectorSource>;
}

/// A [`StoreWrapper`] that returns the store and its sources unchanged.
pub struct PassThrough;

impl StoreWrapper for PassThrough {
    fn store(&self, store: Arc<dyn Store>) -> Arc<dyn Store> {
        store
    }

    fn source(&self, source: Arc<dyn ReflectorSource>) -> Arc<dyn ReflectorSource> {
        source
    }
}
