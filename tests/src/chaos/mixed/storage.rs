//! The storage that the datanodes of a mixed round share.
//!
//! To add a storage, implement [`Storage`], and add a variant to [`StorageKind`] that starts it.

use std::path::PathBuf;

use crate::chaos::servers::Servers;

/// An empty storage for one round. Dropping the value stops any server that belongs to it.
pub trait Storage {
    /// Returns the arguments of `datanode run` that select this storage.
    fn datanode_arguments(&self) -> Vec<String>;
}

/// The values of `--storage`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, clap::ValueEnum)]
pub enum StorageKind {
    /// A directory that all datanodes share
    #[default]
    Directory,
}

impl StorageKind {
    /// Starts an empty storage. Its files belong below `servers.directory`, which is kept after a failed round. A storage
    /// with a server can take a namespace from `servers.network`.
    ///
    /// # Errors
    /// The storage could not be created.
    pub async fn start(self, servers: &mut Servers) -> Result<Box<dyn Storage>, String> {
        match self {
            StorageKind::Directory => {
                let path = servers.directory.path().join("shared");
                let created = tokio::fs::create_dir(&path).await;
                created.map_err(|error| format!("cannot create {}: {error}", path.display()))?;
                Ok(Box::new(SharedDirectory(path)))
            }
        }
    }
}

impl std::fmt::Display for StorageKind {
    /// Writes the value as `--storage` takes it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        clap::ValueEnum::to_possible_value(self).map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

struct SharedDirectory(PathBuf);

impl Storage for SharedDirectory {
    fn datanode_arguments(&self) -> Vec<String> {
        vec!["--shared".to_owned(), self.0.display().to_string()]
    }
}
