//! The storages that datanodes can share. On each of them, the datanodes serve the `KeyValue` gRPC service.
//!
//! To add a storage, implement [`Storage`], and add a variant to [`StorageKind`] that starts it.

mod bucket;
pub mod directory;
mod postgres;

use std::ops::Range;
use std::path::Path;

use metasrv_tests::binaries::binary;
use metasrv_tests::object::s3;
use metasrv_tests::process::Process;
use metasrv_tests::shard::replication::{Replicated, Standby};

use crate::world::Setup;

/// The place of a storage that its datanodes use: a prefix, or the name of a directory.
pub const LIVE: &str = directory::SHARED;

/// An empty storage for one world. Dropping the value stops its server.
#[async_trait::async_trait(?Send)]
pub trait Storage {
    /// Starts a datanode on this storage.
    fn start_datanode(&self, launch: &Launch<'_>) -> Process;

    /// Returns the `host:port` of the storage's server on loopback, if it has a server.
    fn server(&self) -> Option<String> {
        None
    }

    /// Stops the server abruptly. Its files stay.
    fn kill(&mut self) {}

    /// Starts the server on its files.
    async fn restart(&mut self) -> Result<(), String> {
        Err("this storage has no server".to_owned())
    }

    /// Replaces all data of the place `to` with that of the place `from`. [`LIVE`] is the storage itself, and an unused place is empty.
    async fn replace(&self, _from: &str, _to: &str) -> Result<(), String> {
        Err("this storage cannot be copied".to_owned())
    }

    /// Returns the primary and its standby, if the storage has one.
    fn replicated(&mut self) -> Option<&mut Replicated> {
        None
    }

    /// Returns one line for each key whose balance is not the sum of its deposits, if the datanodes keep balances.
    async fn wrong_balances(&self) -> Result<Vec<String>, String> {
        Ok(Vec::new())
    }

    /// Adds one pair for each of `numbers` to a region of the range keyspace, which must have no open copy. Every key begins with
    /// `prefix`. Puts through a datanode would take minutes for each million pairs.
    async fn fill(&self, _region: u64, _prefix: &str, _numbers: Range<u64>) -> Result<(), String> {
        Err("this storage cannot be filled in bulk".to_owned())
    }

    /// Returns whether the datanodes serve scans.
    fn can_scan(&self) -> bool {
        true
    }

    /// Returns the number of compactions that the datanodes have finished, if the storage compacts.
    fn compactions(&self) -> Option<usize> {
        None
    }
}

/// The values of `--storage`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, clap::ValueEnum)]
pub enum StorageKind {
    /// The reference datanode on a shared directory
    #[default]
    Directory,
    /// The reference datanode on a bucket of MinIO
    S3,
    /// The shard layer on PostgreSQL
    Postgres,
}

impl StorageKind {
    /// Checks that the storage's server is installed. PostgreSQL reports that when it starts.
    pub fn check_tools(self) -> Result<(), String> {
        if self == StorageKind::S3 { s3::check_installed() } else { Ok(()) }
    }

    /// Starts an empty storage, with its files below `directory` if possible.
    pub async fn start(self, directory: &Path, standby: Option<Standby>) -> Result<Box<dyn Storage>, String> {
        Ok(match self {
            StorageKind::Directory => Box::new(directory::Directory::create(directory)?),
            StorageKind::S3 => Box::new(bucket::Bucket::start(directory).await),
            StorageKind::Postgres => Box::new(postgres::Postgres::start(standby).await?),
        })
    }
}

impl std::fmt::Display for StorageKind {
    /// Writes the value as `--storage` takes it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        clap::ValueEnum::to_possible_value(self).map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// A wrong setting of the reference datanode.
#[derive(Clone, Copy, Debug)]
pub enum Mistake {
    /// The datanode advertises this port of loopback, on which nothing listens.
    AdvertisedPort(u16),
    /// The datanode looks for metasrv at this port of loopback, on which nothing listens.
    MetasrvPort(u16),
    /// The directory of the storage is read-only, in a mount namespace of the datanode.
    ReadOnlyMount,
}

/// The settings of a datanode that do not depend on the storage.
pub struct Launch<'a> {
    /// The datanode's id.
    pub id: u64,
    /// The `host:port` to listen at.
    pub addr: &'a str,
    /// The addresses of metasrv, separated by commas.
    pub metasrv: String,
    /// The `host:port` at which this datanode reaches the storage's server.
    pub server: String,
    /// The place of the storage: [`LIVE`], or that of a copy.
    pub storage_place: &'a str,
    /// The wrong setting, if any.
    pub mistake: Option<Mistake>,
    /// The network namespace to run in.
    pub namespace: Option<&'a str>,
    /// The working directory, which also gets the log.
    pub directory: &'a Path,
    /// The settings of the world.
    pub setup: &'a Setup,
}

impl Launch<'_> {
    fn start(&self, program: &str, arguments: Vec<String>, environment: &[(String, String)]) -> Process {
        let name = format!("datanode-{}", self.id);
        let (program, arguments) = match self.mistake {
            Some(Mistake::ReadOnlyMount) => {
                let script = format!("mount --bind -o ro {0} {0} && exec \"$0\" \"$@\"", self.storage_place);
                let words =
                    ["--mount", "sh", "-c", &script, &binary(program).to_string_lossy()].map(str::to_owned);
                ("unshare".into(), [words.into(), arguments].concat())
            }
            _ => (binary(program), arguments),
        };
        Process::start_with(self.namespace, environment, &name, &program, arguments, self.directory)
    }

    /// Starts `datanode run`, with the flags and variables that select its storage.
    fn start_reference(&self, storage: Vec<String>, environment: &[(String, String)]) -> Process {
        let Launch { id, addr, .. } = self;
        let metasrv = match self.mistake {
            Some(Mistake::MetasrvPort(port)) => format!("127.0.0.1:{port}"),
            _ => self.metasrv.clone(),
        };
        let line =
            format!("run --node-id={id} --metasrv={metasrv} --grpc-addr={addr} --data=datanode-{id}.data");
        let mut arguments: Vec<String> = line.split(' ').map(str::to_owned).chain(storage).collect();
        arguments.extend(self.namespace.map(|_| format!("--host=host-{id}")));
        arguments.extend((!addr.starts_with("127.")).then(|| "--allow-plaintext".to_owned()));
        arguments.extend(self.setup.is_supervised.then(|| "--supervised".to_owned()));
        arguments.extend(self.setup.keeps_to_leases.then(|| "--keep-to-leases".to_owned()));
        if let Some(Mistake::AdvertisedPort(port)) = self.mistake {
            arguments.push(format!("--advertise-addr=127.0.0.1:{port}"));
        }
        self.start("datanode", arguments, environment)
    }
}
