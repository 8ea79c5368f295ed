//! The key-value workloads. Each sends its requests through a [`client::Client`], which records them for the check.

pub mod client;
pub mod readers;
pub mod registers;
pub mod writers;

use metasrv_proto::admin::{CreateKeyspaceRequest, KeyspaceSettings};

use crate::world::World;

/// The name of each keyspace, and whether it is hashed.
pub const KEYSPACES: [(&str, bool); 2] = [("ranged", false), ("hashed", true)];

/// The name of the range keyspace, which every run has.
pub const RANGED: &str = KEYSPACES[0].0;

/// A key. No two keys of a run have the same name, even in different keyspaces.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Key {
    /// Position of the key's keyspace in [`KEYSPACES`].
    pub keyspace: usize,
    /// The key itself.
    pub name: String,
}

impl Key {
    /// Returns a key of the range keyspace.
    pub fn ranged(name: String) -> Key {
        Key { keyspace: 0, name }
    }
}

/// Creates a keyspace with one region more than `bounds`. A hash keyspace gets as many regions, with even ranges.
pub async fn create_keyspace(
    world: &World,
    keyspace: usize,
    bounds: Vec<Vec<u8>>,
    followers: u32,
) -> Result<(), String> {
    let (name, hashed) = KEYSPACES[keyspace];
    let settings = Some(KeyspaceSettings { followers, ..Default::default() });
    let request = CreateKeyspaceRequest { name: name.to_owned(), hashed, settings, ..Default::default() };
    let request = match hashed {
        true => CreateKeyspaceRequest { regions: bounds.len() as u32 + 1, ..request },
        false => CreateKeyspaceRequest { bounds, ..request },
    };
    let created = world.meta.keyspaces().create(request).await;
    created.map(drop).map_err(|error| format!("cannot create keyspace {name}: {error}"))
}
