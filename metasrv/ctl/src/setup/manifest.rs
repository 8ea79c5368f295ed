//! The file `bundle.toml`, which tells `metactl install` what a bundle is for.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::files::{self, Access, FORMAT};
use super::host_name::HostName;
use super::plan::Host;
use crate::exit::Failure;

/// Name of the file.
pub const MANIFEST_FILE: &str = "bundle.toml";

/// The description of a bundle.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Manifest {
    format: u32,
    /// The `id` of the cluster's description.
    pub cluster: String,
    /// Name of the host or client.
    pub name: String,
    /// The other hosts that run an etcd member, if this one does.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub etcd_peers: Vec<HostName>,
    /// `None` in a client's bundle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Host>,
}

impl Manifest {
    /// Creates the description of a client's bundle.
    pub fn new(cluster: &str, name: &str) -> Manifest {
        Manifest {
            format: FORMAT,
            cluster: cluster.to_owned(),
            name: name.to_owned(),
            etcd_peers: Vec::new(),
            host: None,
        }
    }

    /// Returns whether both describe the same host or client of the same cluster.
    pub fn has_same_holder(&self, other: &Manifest) -> bool {
        self.cluster == other.cluster && self.name == other.name
    }

    /// Reads the description of the bundle in `directory`. Returns `None` if it has none.
    pub fn read(directory: &Path) -> Result<Option<Manifest>, Failure> {
        files::read_toml(&directory.join(MANIFEST_FILE))
    }

    /// Creates `directory`, and writes the description into it. Call this first, so that the files of an interrupted
    /// command have a known owner.
    pub fn write(&self, directory: &Path) -> Result<(), Failure> {
        files::create_directory(directory)?;
        let path = directory.join(MANIFEST_FILE);
        files::write(
            &path,
            toml::to_string(self).map_err(|error| files::failure(&path, error))?,
            Access::Owner,
        )
    }
}
