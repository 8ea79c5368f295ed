//! The simulator's own record of what is true: who owns each address, which keyspace an id means, and the last put of each key.
//! A rollback of the metadata store does not change it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_client::Identity;
use parking_lot::{Mutex, MutexGuard};

use super::Site;
use crate::run::Broken;

/// One creation of a keyspace. Its name and its id can both repeat.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Creation {
    /// A number that no other creation has. A later creation has a higher one.
    pub serial: u64,
    pub name: String,
}

/// A handle to the record. Clones share one state.
#[derive(Clone, Default)]
pub(super) struct Ledger(Arc<Mutex<Entries>>);

/// The content of a [`Ledger`].
#[derive(Default)]
pub(super) struct Entries {
    /// The site of the last replica that has listened at each address.
    pub replicas: BTreeMap<String, Site>,
    /// The cluster that each datanode has last belonged to, as its data directory would record it.
    pub identities: BTreeMap<(Site, u64), Identity>,
    /// The last creation that got each keyspace id.
    pub creations: BTreeMap<(Site, u64), Creation>,
    /// The number of the last acknowledged put, by site, serial of the creation, and key.
    pub puts: BTreeMap<(Site, u64, u8), u64>,
    /// The true time at which a site's frontend last wrote to each keyspace.
    pub written_at: BTreeMap<(Site, &'static str), Duration>,
    /// The first violation that a process has seen.
    pub broken: Option<Broken>,
    last_number: u64,
}

impl Ledger {
    pub fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock()
    }
}

impl Entries {
    /// Returns a number that was never returned before.
    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Records a violation, which ends the run after this tick.
    pub fn violate(&mut self, invariant: &str, what: String) {
        self.broken.get_or_insert(Broken { invariant: invariant.to_owned(), what });
    }

    /// Gives the twin the keyspaces and puts that the main site has now.
    pub fn copy_to_twin(&mut self) {
        self.creations.extend(self.creations.clone().into_iter().map(|((_, id), it)| ((Site::Twin, id), it)));
        let puts = self.puts.clone().into_iter();
        self.puts.extend(puts.map(|((_, serial, key), number)| ((Site::Twin, serial, key), number)));
    }

    /// Returns the id of the last keyspace with this name that has acknowledged a put.
    pub fn last_written(&self, site: Site, name: &str) -> Option<u64> {
        let is_written =
            |serial| self.puts.range((site, serial, 0)..=(site, serial, u8::MAX)).next().is_some();
        let named = self.creations.iter().filter(|((at, _), it)| *at == site && it.name == name);
        named.filter(|(_, it)| is_written(it.serial)).max_by_key(|(_, it)| it.serial).map(|((_, id), _)| *id)
    }
}
