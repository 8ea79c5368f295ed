//! Reads and writes the files of bundles. A file appears whole or not at all, and is never readable by others.

use std::fmt::Display;
use std::fs::Permissions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use metasrv_base::durable;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tempfile::NamedTempFile;

use crate::exit::{Exit, Failure};

/// The version of `cluster.toml` and of the bundles.
pub const FORMAT: u32 = 1;

/// Who may use a file.
#[derive(Clone, Copy)]
pub enum Access {
    /// Only its owner.
    Owner,
    /// This group may read it too.
    Group(u32),
    /// Everyone may run it.
    Program,
}

/// Returns the failure for an error with a file.
pub fn failure(path: &Path, error: impl Display) -> Failure {
    Failure::new(Exit::Failed, format!("{}: {error}", path.display()))
}

/// Returns the content of a file, or `None` if it does not exist.
pub fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    match std::fs::read(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        read => read.map(Some).map_err(|error| failure(path, error)),
    }
}

/// Returns the content of a file that must exist.
pub fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    read_if_exists(path)?
        .ok_or_else(|| Failure::new(Exit::NotFound, format!("{} does not exist", path.display())))
}

/// Returns the content of a file of CA certificates, which other machines get. Fails if it also has a private key.
pub fn read_ca(path: &Path) -> Result<Vec<u8>, Failure> {
    let content = read(path)?;
    if metasrv_settings::decode(&content).is_ok_and(|text| text.contains("PRIVATE KEY-----")) {
        return Err(super::refusal(
            format!(
                "nothing was changed: {} has a private key, which the bundles would spread",
                path.display()
            ),
            "Use a file that has only the CA's certificates.",
        ));
    }
    Ok(content)
}

/// Returns the text of a file that an editor may have saved, or `None` if it does not exist.
pub fn read_text(path: &Path) -> Result<Option<String>, Failure> {
    let text = read_if_exists(path)?.map(|bytes| metasrv_settings::decode(&bytes));
    text.transpose().map_err(|why| failure(path, why))
}

/// Parses a TOML file with the key `format`. Returns `None` if it does not exist.
pub fn read_toml<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Failure> {
    #[derive(Deserialize)]
    struct Header {
        format: u32,
    }
    let Some(text) = read_text(path)? else { return Ok(None) };
    // The parser's own message would quote the line, which may hold a secret.
    let invalid = |error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        failure(path, format!("line {}: {}", before.matches('\n').count() + 1, error.message().trim_end()))
    };
    let Header { format } = toml::from_str(&text).map_err(invalid)?;
    if format != FORMAT {
        return Err(failure(
            path,
            format!("has format {format}, but this version reads format {FORMAT}. Upgrade metactl"),
        ));
    }
    toml::from_str(&text).map(Some).map_err(invalid)
}

/// Returns the names of the files in a directory, except hidden ones. A missing directory has none.
pub fn list(directory: &Path) -> Result<Vec<String>, Failure> {
    let entries = match directory.read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .map_err(|error| failure(directory, error))?,
    };
    let names =
        entries.iter().filter(|it| it.path().is_file()).filter_map(|it| it.file_name().into_string().ok());
    Ok(names.filter(|name| !name.starts_with('.')).collect())
}

/// Creates a directory and its parents, for their owner only.
pub fn create_directory(path: &Path) -> Result<(), Failure> {
    durable::create_dir_all(path).map_err(|error| failure(path, error))
}

/// Writes a file, and replaces any earlier one.
pub fn write(path: &Path, content: impl AsRef<[u8]>, access: Access) -> Result<(), Failure> {
    stage(path, content.as_ref(), access)?.persist(path).map_err(|error| failure(path, error))?;
    sync_parent(path)
}

/// Writes a private key. Fails if the file exists.
pub fn write_key(path: &Path, key: &str) -> Result<(), Failure> {
    stage(path, key.as_bytes(), Access::Owner)?
        .persist_noclobber(path)
        .map_err(|error| failure(path, error))?;
    sync_parent(path)
}

/// Deletes a file if it exists.
pub fn remove(path: &Path) -> Result<(), Failure> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failure(path, error)),
        _ => Ok(()),
    }
}

/// Returns whether anything has this name, even a symbolic link without a target.
pub fn is_taken(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Returns an unused name for keeping an old version of `path`.
pub fn old_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".old");
    let mut numbered = (1..u32::MAX).map(|number| PathBuf::from(format!("{}.{number}", name.display())));
    let first = Some(PathBuf::from(&name)).filter(|it| !is_taken(it));
    first.or_else(|| numbered.find(|it| !is_taken(it))).unwrap_or_default()
}

/// Writes `content` to a temporary file beside `path`.
fn stage(path: &Path, content: &[u8], access: Access) -> Result<NamedTempFile, Failure> {
    let staged = NamedTempFile::new_in(parent(path)).and_then(|mut file| {
        let (mode, group) = match access {
            Access::Owner => (0o600, None),
            Access::Group(group) => (0o640, Some(group)),
            Access::Program => (0o755, None),
        };
        fchown(file.as_file(), None, group)?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        Ok(file)
    });
    staged.map_err(|error| failure(path, error))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn sync_parent(path: &Path) -> Result<(), Failure> {
    durable::sync_dir(parent(path)).map_err(|error| failure(path, error))
}
