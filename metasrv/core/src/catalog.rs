//! The entries of a storage's catalog: the facts, besides ranges and epochs, from which the metadata can be rebuilt.
//!
//! An entry is one word of at most 100 lowercase letters, digits and hyphens. A storage only keeps a set of such words,
//! for example as the names of empty files. Entries are never changed or removed.

use std::collections::BTreeMap;
use std::fmt;

use crate::id::{Epoch, RegionId};
use crate::keyspace::check_name;

/// The version of the format, which starts each entry.
const VERSION: &str = "1";

/// The word that a storage lists, but never stores, while it has regions and no record of their installation.
pub const UNBOUND: &str = "1-unbound";

/// One fact in a catalog.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Entry {
    /// The keyspace with this id has this name.
    Name(u64, String),
    /// The keyspace with this id was dropped. A range with a higher epoch shows that a restore has brought it back.
    KeyspaceDropped(u64, Epoch),
    /// The region, which belongs to no keyspace, was dropped. A higher epoch shows that a restore has brought it back.
    RegionDropped(RegionId, Epoch),
}

impl Entry {
    /// Parses an entry. Returns `None` for an unknown version or kind.
    pub fn parse(word: &str) -> Option<Entry> {
        let parts: Vec<&str> = word.splitn(4, '-').collect();
        let [VERSION, kind, id, rest] = parts[..] else { return None };
        let id = id.parse().ok()?;
        match kind {
            "name" => check_name(rest).is_ok().then(|| Entry::Name(id, rest.to_owned())),
            "dropped" => Some(Entry::KeyspaceDropped(id, Epoch(rest.parse().ok()?))),
            "removed" => Some(Entry::RegionDropped(RegionId(id), Epoch(rest.parse().ok()?))),
            _ => None,
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Entry::Name(id, name) => write!(f, "{VERSION}-name-{id}-{name}"),
            Entry::KeyspaceDropped(id, epoch) => write!(f, "{VERSION}-dropped-{id}-{epoch}"),
            Entry::RegionDropped(id, epoch) => write!(f, "{VERSION}-removed-{id}-{epoch}"),
        }
    }
}

/// The entries of one or more catalogs, indexed by id.
#[derive(Clone, Default, Debug)]
pub struct Index {
    names: BTreeMap<u64, Vec<String>>,
    dropped_keyspaces: BTreeMap<u64, Epoch>,
    dropped_regions: BTreeMap<RegionId, Epoch>,
}

impl Index {
    /// Indexes the entries, and skips those that this version does not know.
    pub fn new<'a>(words: impl IntoIterator<Item = &'a String>) -> Index {
        let mut index = Index::default();
        for entry in words.into_iter().filter_map(|word| Entry::parse(word)) {
            let (known, epoch) = match entry {
                Entry::Name(id, name) => {
                    let names = index.names.entry(id).or_default();
                    if !names.contains(&name) {
                        names.push(name);
                    }
                    continue;
                }
                Entry::KeyspaceDropped(id, epoch) => (index.dropped_keyspaces.entry(id).or_default(), epoch),
                Entry::RegionDropped(id, epoch) => (index.dropped_regions.entry(id).or_default(), epoch),
            };
            *known = epoch.max(*known);
        }
        index
    }

    /// Returns the names that a keyspace has had. It has several if a recovery gave it a new one.
    pub fn names(&self, keyspace: u64) -> &[String] {
        self.names.get(&keyspace).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a keyspace is dropped. `newest` is the highest epoch of its stored ranges.
    pub fn is_keyspace_dropped(&self, keyspace: u64, newest: Epoch) -> bool {
        self.dropped_keyspaces.get(&keyspace).is_some_and(|dropped| newest <= *dropped)
    }

    /// Returns whether a region outside any keyspace is dropped. `newest` is its epoch in the storage.
    pub fn is_region_dropped(&self, region: RegionId, newest: Epoch) -> bool {
        self.dropped_regions.get(&region).is_some_and(|dropped| newest <= *dropped)
    }
}

/// Returns the epoch to record for a drop, given the highest epoch of the routes. Failovers and fences can still raise
/// that epoch by a few. A restore or a recovery raises it by a million.
pub fn drop_epoch(routed: Epoch) -> Epoch {
    Epoch(routed.0.saturating_add(1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_format_is_stable() {
        for (entry, word) in [
            (Entry::Name(7, "my-users-2".to_owned()), "1-name-7-my-users-2"),
            (Entry::KeyspaceDropped(7, Epoch(1_003)), "1-dropped-7-1003"),
            (Entry::RegionDropped(RegionId(9), Epoch(1_001)), "1-removed-9-1001"),
        ] {
            assert_eq!((entry.to_string().as_str(), Entry::parse(word)), (word, Some(entry)));
        }
        for word in ["", "2-name-7-users", "1-name-7-", "1-name-7-../x", "1-dropped-7-x", "1-other-7-1"] {
            assert_eq!(Entry::parse(word), None, "{word}");
        }
    }

    #[test]
    fn a_higher_epoch_cancels_a_drop_until_the_next_one() {
        let words = ["1-dropped-7-10", "1-dropped-7-30", "1-dropped-7-20", "1-removed-1-5"].map(String::from);
        let index = Index::new(&words);
        assert!(index.is_keyspace_dropped(7, Epoch(30)) && !index.is_keyspace_dropped(7, Epoch(31)));
        assert!(!index.is_keyspace_dropped(1, Epoch(0)));
        assert!(
            index.is_region_dropped(RegionId(1), Epoch(5)) && !index.is_region_dropped(RegionId(1), Epoch(6))
        );
    }
}
