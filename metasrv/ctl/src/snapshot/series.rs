//! Guards the series of snapshots that a timer saves, and deletes its old files.
//!
//! Replicas that restart after etcd has lost its data create a new installation. Its snapshot would be the newest one,
//! which operators restore.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use metasrv_store::snapshot::{Snapshot, file};

use crate::exit::{Exit, Failure};
use crate::output::print_stderr;

/// Returns whether a timer should save `snapshot` as `path`. Fails if it would follow the snapshots of another installation.
pub fn is_worth_saving(path: &Path, snapshot: &Snapshot) -> Result<bool, Failure> {
    if snapshot.is_requested_installation() {
        return Ok(true);
    }
    let directory = file::directory_of(path);
    let own = snapshot.header.installation;
    if let Some(earlier) =
        newest_with_regions(directory).map(|it| it.header.installation).filter(|id| *id != own)
    {
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        let what = format!(
            "nothing was saved: the store holds installation {own:016x}, but the snapshots in {} are of {earlier:016x}",
            directory.display()
        );
        return Err(Failure::new(Exit::Refused, what).with_advice(
            "If etcd has lost its data, restore it (docs/operate/backup.md#restore-a-snapshot). If the new \
             installation is intended, move the earlier snapshots to another directory.",
        ));
    }
    Ok(has_had_regions(snapshot) || snapshot.header.count("node") > 0)
}

/// Deletes the files of the series of `path` that are older than `keep`, and that `snapshot` supersedes.
pub fn delete_expired(path: &Path, snapshot: &Snapshot, keep: Duration) -> Result<(), Failure> {
    let failure = |path: &Path, error| {
        let what =
            format!("the snapshot is saved, but old ones cannot be deleted: {}: {error}", path.display());
        Failure::new(Exit::Failed, what)
    };
    let (directory, name) = (file::directory_of(path), path.file_name().unwrap_or_default());
    for entry in directory.read_dir().map_err(|error| failure(directory, error))?.flatten() {
        let age =
            entry.metadata().ok().filter(|it| it.is_file()).and_then(|it| it.modified().ok()?.elapsed().ok());
        if age.is_some_and(|age| age >= keep)
            && differs_only_in_digits(&entry.file_name(), name)
            && file::read(&entry.path())
                .is_ok_and(|(old, _)| snapshot.header.check_supersedes(&old.header).is_ok())
        {
            std::fs::remove_file(entry.path()).map_err(|error| failure(&entry.path(), error))?;
            print_stderr(&format!("deleted {}", entry.path().display()));
        }
    }
    Ok(())
}

fn differs_only_in_digits(one: &OsStr, other: &OsStr) -> bool {
    let pattern = |name: &OsStr| {
        Vec::from_iter(
            name.as_encoded_bytes().iter().map(|byte| if byte.is_ascii_digit() { b'0' } else { *byte }),
        )
    };
    one != other && pattern(one) == pattern(other)
}

fn has_had_regions(snapshot: &Snapshot) -> bool {
    snapshot.header.high_water_marks.region > 0
}

/// Returns the newest readable snapshot in `directory` whose installation has had a region.
fn newest_with_regions(directory: &Path) -> Option<Snapshot> {
    let files = std::fs::read_dir(directory).ok()?.flatten();
    let mut files: Vec<_> = files
        .filter(|file| file.path().extension().is_some_and(|it| it == "snapshot"))
        .filter_map(|file| Some((file.metadata().ok()?.modified().ok()?, file.path())))
        .collect();
    files.sort_unstable();
    files.iter().rev().filter_map(|(_, path)| Some(file::read(path).ok()?.0)).find(has_had_regions)
}
