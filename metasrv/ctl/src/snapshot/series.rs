//! Guards the series of snapshots that a timer saves.
//!
//! Replicas that restart after etcd has lost its data create a new installation. Its snapshot would be the newest one,
//! which operators restore, and the expiry of old files would delete the good ones.

use std::path::Path;

use metasrv_store::snapshot::{Snapshot, file};

use crate::exit::{Exit, Failure};

/// Returns whether a timer should save `snapshot` as `path`. Fails if it would follow the snapshots of another installation.
pub fn is_worth_saving(path: &Path, snapshot: &Snapshot) -> Result<bool, Failure> {
    if snapshot.is_requested_installation() {
        return Ok(true);
    }
    let directory = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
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
