//! The storage that the datanodes of a mixed round share.
//!
//! To add a storage, implement [`Storage`], and add a variant to [`StorageKind`] that starts it.

use std::path::PathBuf;

use crate::chaos::servers::Servers;
use crate::object::s3::{self, S3Server};

/// The last byte of the S3 server's address.
const S3_HOST: u8 = 30;

/// An empty storage for one round. Dropping the value stops any server that belongs to it.
pub trait Storage {
    /// Returns the arguments of `datanode run` that select this storage.
    fn datanode_arguments(&self) -> Vec<String>;

    /// Returns the environment variables that a datanode needs for this storage.
    fn datanode_environment(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Returns the number of compactions that the datanodes have finished, if the storage compacts.
    fn compactions(&self) -> Option<usize> {
        None
    }
}

/// The values of `--storage`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, clap::ValueEnum)]
pub enum StorageKind {
    /// A directory that all datanodes share
    #[default]
    Directory,
    /// A bucket on a real S3 server, with frequent compactions and collections
    S3,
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
            StorageKind::S3 if s3::is_missing() => Err("no S3 server is installed: make s3".to_owned()),
            StorageKind::S3 => {
                let (place, logs) =
                    (servers.network.place("s3", S3_HOST)?, servers.directory.path().to_owned());
                Ok(Box::new(Bucket { server: S3Server::start_at(place, &logs).await, logs }))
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

struct Bucket {
    server: S3Server,
    logs: PathBuf,
}

impl Storage for Bucket {
    fn datanode_arguments(&self) -> Vec<String> {
        // With these, a round of seconds has the flushes, compactions and collections of a much longer time.
        ["--commit-interval", "10ms", "--gc-delay", "3s"].map(str::to_owned).into()
    }

    fn datanode_environment(&self) -> Vec<(String, String)> {
        s3::datanode_environment(&self.server.endpoint(), "mixed")
    }

    fn compactions(&self) -> Option<usize> {
        let files = std::fs::read_dir(&self.logs).into_iter().flatten().flatten().map(|entry| entry.path());
        let logs = files
            .filter(|path| path.extension().is_some_and(|it| it == "log"))
            .flat_map(std::fs::read_to_string);
        Some(logs.map(|log| log.matches("compaction finished").count()).sum())
    }
}
