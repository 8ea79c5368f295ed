//! `metactl snapshot save|show|restore|confirm`.
//!
//! All but `confirm` use the store directly, and no replica: `metasrv::snapshot` says why.
//!
//! The file `-` is stdout and stdin: a container's file system may be read-only.

mod confirm;
mod contents;
pub mod restore;

use std::io::{Read as _, Write as _};
use std::path::Path;

use metasrv::clock::wall_clock_ms;
use metasrv::config::setting::StoreFlags;
use metasrv::snapshot::file::{self, Digest, FileError};
use metasrv::snapshot::{Snapshot, TakeError};

use crate::cli::{Format, Global, SnapshotCommand};
use crate::exit::{Exit, Failure};
use crate::output::{print, say, shown};
use crate::store::{self, Missing};
use contents::Contents;

/// The file that is stdout, and stdin.
const STDIO: &str = "-";

/// Runs one of them.
pub async fn run(command: SnapshotCommand, global: &Global) -> Result<(), Failure> {
    match command {
        SnapshotCommand::Save { file, store } => save(&file, &store, global.output).await,
        SnapshotCommand::Confirm { list_only, why } => confirm::run(global, why.reason, list_only).await,
        SnapshotCommand::Show { file } => show(&file, global.output),
        SnapshotCommand::Restore(wanted) => restore::restore(&wanted, global).await,
    }
}

async fn save(path: &Path, flags: &StoreFlags, format: Format) -> Result<(), Failure> {
    let opened = store::open(flags, Missing::IsAnError).await?;
    say(&format!("reading everything under {} at one revision", opened.prefix));
    let taken = Snapshot::take(opened.store.as_ref(), &opened.prefix, &opened.source).await;
    let snapshot = taken.map_err(|error| match error {
        TakeError::Store(error) => store::failed(error),
        TakeError::Empty(_) => Failure::new(Exit::NotFound, error.to_string()).advise("Name it by --prefix."),
        TakeError::Restoring => Failure::new(Exit::Refused, error.to_string())
            .advise("Run `metactl snapshot restore` again, with the file that it was begun with."),
    })?;
    if path == Path::new(STDIO) {
        return pour(&snapshot);
    }
    say(&format!("writing {} records to {}, and reading them again", snapshot.records.len(), path.display()));
    let (bytes, digest) = file::write(path, &snapshot).map_err(of_file)?;
    tell(&Contents::of(path, &snapshot, bytes, &digest), format)
}

/// The same into whatever stdout is. What it holds is told on stderr, for people.
fn pour(snapshot: &Snapshot) -> Result<(), Failure> {
    let (bytes, digest) = file::encode(snapshot);
    let mut stdout = std::io::stdout().lock();
    let poured = stdout.write_all(&bytes).and_then(|()| stdout.flush()).and_then(|()| {
        // A pipe or a terminal cannot be synced.
        let file = std::fs::File::from(std::os::fd::AsFd::as_fd(&stdout).try_clone_to_owned()?);
        if file.metadata()?.is_file() { file.sync_all() } else { Ok(()) }
    });
    poured.map_err(|error| Failure::new(Exit::Failed, format!("cannot write to stdout: {error}")))?;
    let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
    let contents = Contents::of(Path::new(STDIO), snapshot, length, &digest);
    say(contents.page(Format::Table, wall_clock_ms()).trim_end());
    verdict(&contents)
}

fn show(path: &Path, format: Format) -> Result<(), Failure> {
    let (snapshot, digest) = read(path)?;
    let (bytes, _) = file::encode(&snapshot);
    let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
    tell(&Contents::of(path, &snapshot, length, &digest), format)
}

/// Reads a file, or stdin.
fn read(path: &Path) -> Result<(Snapshot, Digest), Failure> {
    if path != Path::new(STDIO) {
        return file::read(path).map_err(of_file);
    }
    let mut bytes = Vec::new();
    let path = || path.to_owned();
    std::io::stdin()
        .lock()
        .read_to_end(&mut bytes)
        .map_err(|source| of_file(FileError::Io { path: path(), what: "read it", source }))?;
    file::decode(&bytes).map_err(|why| of_file(FileError::Damaged { path: path(), why }))
}

/// Shows it; fails if it does not fit together.
fn tell(contents: &Contents, format: Format) -> Result<(), Failure> {
    print(&shown(contents, |contents, now| contents.page(format, now), format)?)?;
    verdict(contents)
}

fn verdict(contents: &Contents) -> Result<(), Failure> {
    match contents.findings.len() {
        0 => Ok(()),
        count => Err(Failure::new(
            Exit::Unhealthy,
            format!("it is whole, and does not fit together: {count} findings"),
        )
        .advise("`metactl fsck` says the same of the store that it was taken from. Keep older snapshots.")),
    }
}

/// A file that cannot be read or written, or is no snapshot.
fn of_file(error: FileError) -> Failure {
    let exit = match &error {
        FileError::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound => Exit::NotFound,
        _ => Exit::Failed,
    };
    let failure = Failure::new(exit, error.to_string());
    match error {
        FileError::Damaged { .. } => failure.advise("Nothing was changed. Take another snapshot file."),
        FileError::Io { .. } => failure,
    }
}
