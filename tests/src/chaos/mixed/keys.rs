//! The two keyspaces of a mixed round, and their fixed set of keys.

use std::sync::LazyLock;

use metasrv_proto::key::place;

/// Keys in each keyspace. Few enough that clients often meet on a key, and that one scan page holds a whole region.
pub const KEYS_PER_KEYSPACE: usize = 48;

/// The name of each keyspace, and whether it is hashed.
pub const KEYSPACES: [(&str, bool); 2] = [("ranged", false), ("hashed", true)];

/// All keys, keyspace by keyspace, each keyspace in scan order.
pub static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let mut keys = Vec::new();
    for (keyspace, (prefix, hashed)) in KEYSPACES.into_iter().enumerate() {
        let names = (0..KEYS_PER_KEYSPACE).map(|number| format!("{prefix}-{number:02}"));
        let mut placed: Vec<_> =
            names.map(|name| (place(name.as_bytes(), hashed).into_owned(), name)).collect();
        placed.sort();
        for (place, name) in placed {
            keys.push(Key { index: keys.len(), keyspace, name, place });
        }
    }
    keys
});

/// One key of the workload.
#[derive(Debug)]
pub struct Key {
    /// Position in [`KEYS`].
    pub index: usize,
    /// Position of the key's keyspace in [`KEYSPACES`].
    pub keyspace: usize,
    /// The key itself. No two keys have the same name, even in different keyspaces.
    pub name: String,
    /// The bytes that region bounds are compared with: the key, or its hash.
    pub place: Vec<u8>,
}

impl Key {
    /// Returns the name of the key's keyspace.
    pub fn keyspace_name(&self) -> &'static str {
        KEYSPACES[self.keyspace].0
    }

    /// Returns the key `distance` positions later in the same keyspace, wrapping around at its end.
    pub fn after(&self, distance: usize) -> &'static Key {
        &keys_of(self.keyspace)[(self.index + distance) % KEYS_PER_KEYSPACE]
    }
}

/// Returns the keys of one keyspace, in scan order.
pub fn keys_of(keyspace: usize) -> &'static [Key] {
    &KEYS[keyspace * KEYS_PER_KEYSPACE..][..KEYS_PER_KEYSPACE]
}
