//! Finds a client's bundle: a directory with the replicas' addresses, a CA certificate, a certificate and a key.
//!
//! `metactl init` and `metactl cert issue` write bundles, and `metactl install` puts one where this module finds it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::text::decode;
use crate::value::list;

/// Name of the file that lists the replicas' addresses.
pub const REPLICAS_FILE: &str = "replicas";

/// Name of the file with the expected installation. The bundles of earlier versions lack it.
pub const INSTALLATION_FILE: &str = "installation";

/// Names of the files for the settings `tls-ca`, `tls-certificate` and `tls-key`.
pub const TLS_FILES: [&str; 3] = ["ca.pem", "client.pem", "client.key"];

/// The directory of a host's certificates, which is also a viewer's bundle.
pub const HOST_DIRECTORY: &str = "/etc/metasrv/tls";

/// The settings that a bundle supplies.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Bundle {
    /// The addresses of the replicas, separated by commas.
    pub replicas: String,
    /// The paths of [`TLS_FILES`].
    pub files: [PathBuf; 3],
    /// The value for the setting `installation`.
    pub installation: Option<String>,
}

/// Returns the directory of the user's installed bundle, or `None` if the user has no home.
pub fn user_directory() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    Some(configured.or_else(|| Some(std::env::home_dir()?.join(".config")))?.join("metasrv"))
}

/// Returns the bundle that supplies the settings which a command has not got otherwise.
///
/// That is the bundle in `named`, or else an installed one. An installed bundle does not apply if the command has a CA
/// of its own, or `addresses` that the bundle lacks, because the command is then meant for another cluster.
///
/// # Errors
/// The named bundle cannot be read, or the installed one is damaged.
pub fn find(named: Option<&Path>, addresses: Option<&str>, has_ca: bool) -> Result<Option<Bundle>, String> {
    if let Some(directory) = named {
        let missing = || {
            format!(
                "--bundle: {} has no readable file `{REPLICAS_FILE}`, so it is no client's bundle",
                directory.display()
            )
        };
        return read(directory)?.ok_or_else(missing).map(Some);
    }
    if has_ca {
        return Ok(None);
    }
    for directory in user_directory().into_iter().chain([HOST_DIRECTORY.into()]) {
        if let Some(bundle) = read(&directory)? {
            let known = list(&bundle.replicas);
            let is_known = |given: &&str| known.iter().any(|it| it.eq_ignore_ascii_case(given));
            let applies = list(addresses.unwrap_or_default()).iter().all(is_known);
            return Ok(applies.then_some(bundle));
        }
    }
    Ok(None)
}

fn read(directory: &Path) -> Result<Option<Bundle>, String> {
    let path = directory.join(REPLICAS_FILE);
    let text = match std::fs::read(&path) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::NotADirectory
            ) =>
        {
            return Ok(None);
        }
        Err(error) => Err(error.to_string()),
        Ok(bytes) => decode(&bytes),
    };
    let replicas = text.map(|text| list(&text).join(",")).and_then(|replicas| match replicas.is_empty() {
        true => Err("the file is empty. Run `metactl install` again".to_owned()),
        false => Ok(replicas),
    });
    let replicas = replicas.map_err(|why| format!("{}: {why}", path.display()))?;
    let path = directory.join(INSTALLATION_FILE);
    let installation = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
        Ok(bytes) => decode(&bytes).map(|text| Some(text.trim().to_owned())),
    };
    let installation = installation.map_err(|why| format!("{}: {why}", path.display()))?;
    Ok(Some(Bundle { replicas, files: TLS_FILES.map(|name| directory.join(name)), installation }))
}
