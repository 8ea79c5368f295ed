//! `metactl snapshot save|show|restore|confirm`: backup and restore of the metadata store.
//!
//! Only `confirm` contacts a replica. `save` and `restore` access the store directly, for the reasons given
//! in `metasrv_store::snapshot`.
//!
//! The file name `-` means stdout or stdin, because a container's file system may be read-only.

mod confirm;
mod contents;
pub mod restore;
mod series;

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::config::setting::StoreFlags;
use metasrv_base::format::format_count;
use metasrv_store::snapshot::file::{self, Digest, FileError};
use metasrv_store::snapshot::{Snapshot, TakeError, latest};

use crate::cli::{Format, GlobalArgs, SnapshotCommand};
use crate::exit::{Exit, Failure};
use crate::output::{print, print_stderr, render_value};
use crate::store::{self, IfMissing};
use contents::SnapshotSummary;

/// The file name that stands for stdout or stdin.
const STDIO: &str = "-";

/// The arguments of `snapshot save`.
struct Save {
    file: PathBuf,
    replace: bool,
    scheduled: bool,
    keep: Option<Duration>,
    store: StoreFlags,
}

/// Runs a `snapshot` subcommand.
pub async fn run(command: SnapshotCommand, global: &GlobalArgs) -> Result<(), Failure> {
    match command {
        SnapshotCommand::Save { file, replace, scheduled, keep, store } => {
            save(&Save { file, replace, scheduled, keep, store }, global.output).await
        }
        SnapshotCommand::Confirm { list_only, why } => confirm::run(global, why.reason, list_only).await,
        SnapshotCommand::Show { file } => show(&file, global.output),
        SnapshotCommand::Restore(args) => restore::restore(&args, global).await,
    }
}

async fn save(args: &Save, format: Format) -> Result<(), Failure> {
    let path = args.file.as_path();
    if path == Path::new(STDIO) && args.keep.is_some() {
        return Err(Failure::new(Exit::Usage, "--keep needs a file, not standard output"));
    }
    let opened = store::open(&args.store, IfMissing::Fail).await?;
    print_stderr(&format!("reading all records under {} at one revision", opened.prefix));
    let taken = Snapshot::take(opened.store.as_ref(), &opened.prefix, &opened.source).await;
    let snapshot = taken.map_err(|error| match error {
        TakeError::Store(error) => store::store_failure(error),
        TakeError::Empty(_) => Failure::new(Exit::NotFound, error.to_string())
            .with_advice("Pass the replicas' prefix with --prefix."),
        TakeError::Restoring => Failure::new(Exit::Refused, error.to_string()).with_advice(
            "Finish the restore first: run `metactl snapshot restore` again with the same file.",
        ),
    })?;
    if args.scheduled && !series::is_worth_saving(path, &snapshot)? {
        print_stderr("nothing was saved, because the installation has never had a node or a region");
        return Ok(());
    }
    let file = if path == Path::new(STDIO) {
        write_to_stdout(&snapshot)?;
        "standard output".to_owned()
    } else {
        write_to_file(args, &snapshot, format)?;
        std::path::absolute(path).as_deref().unwrap_or(path).display().to_string()
    };
    let place = format!("{file} on {}", rustix::system::uname().nodename().to_string_lossy());
    if let Err(error) = latest::write(opened.store.as_ref(), &opened.keys, "", &place).await {
        print_stderr(&format!(
            "warning: the snapshot is saved, but `metactl doctor` will not know of it: {error}"
        ));
    }
    Ok(())
}

fn write_to_file(args: &Save, snapshot: &Snapshot, format: Format) -> Result<(), Failure> {
    let path = args.file.as_path();
    let exists = check_target(path, snapshot, args.replace)?;
    print_stderr(&format!(
        "writing {} to {}, then verifying the file",
        format_count(snapshot.records.len(), "record"),
        path.display()
    ));
    let (bytes, digest) = file::write(path, snapshot, exists).map_err(file_failure)?;
    print_summary(&SnapshotSummary::from_snapshot(path, snapshot, bytes, &digest), format)?;
    args.keep.map_or(Ok(()), |keep| series::delete_expired(path, snapshot, keep))
}

/// Returns whether `path` exists. Fails if `snapshot` may not replace it.
fn check_target(path: &Path, snapshot: &Snapshot, is_forced: bool) -> Result<bool, Failure> {
    // The write reports a path that cannot be reached.
    let Ok(existing) = path.symlink_metadata() else { return Ok(false) };
    let refusal = |why: &str| {
        Failure::new(Exit::Refused, format!("nothing was saved, because {} exists: {why}", path.display()))
    };
    if !existing.is_file() {
        let why = if existing.is_symlink() { "it is a symbolic link" } else { "it is not a regular file" };
        return Err(refusal(why).with_advice("Name a file, or pass - for standard output."));
    }
    if is_forced {
        return Ok(true);
    }
    match file::read(path).map(|(earlier, _)| snapshot.header.check_supersedes(&earlier.header)) {
        Ok(Ok(())) => Ok(true),
        Ok(Err(why)) => Err(refusal(&why.to_string()).with_advice(
            "If the store has lost data, you need that file for `metactl snapshot restore`. Choose another name, or add \
             --replace to overwrite it.",
        )),
        Err(FileError::Damaged { why, .. }) => {
            Err(refusal(&why).with_advice("Choose another name, or add --replace to overwrite it."))
        }
        Err(error) => Err(file_failure(error)),
    }
}

/// Writes a snapshot to stdout, and its summary to stderr.
fn write_to_stdout(snapshot: &Snapshot) -> Result<(), Failure> {
    let (bytes, digest) = file::encode(snapshot);
    let mut stdout = std::io::stdout().lock();
    let poured = stdout.write_all(&bytes).and_then(|()| stdout.flush()).and_then(|()| {
        // Sync only a regular file: a pipe or a terminal cannot be synced.
        let file = std::fs::File::from(std::os::fd::AsFd::as_fd(&stdout).try_clone_to_owned()?);
        if file.metadata()?.is_file() { file.sync_all() } else { Ok(()) }
    });
    poured.map_err(|error| Failure::new(Exit::Failed, format!("cannot write to stdout: {error}")))?;
    let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
    let contents = SnapshotSummary::from_snapshot(Path::new(STDIO), snapshot, length, &digest);
    print_stderr(contents.render(Format::Table, wall_clock_ms()).trim_end());
    fail_on_findings(&contents)
}

fn show(path: &Path, format: Format) -> Result<(), Failure> {
    let (snapshot, digest) = read(path)?;
    let (bytes, _) = file::encode(&snapshot);
    let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
    print_summary(&SnapshotSummary::from_snapshot(path, &snapshot, length, &digest), format)
}

/// Reads a snapshot from a file, or from stdin if `path` is `-`.
fn read(path: &Path) -> Result<(Snapshot, Digest), Failure> {
    if path != Path::new(STDIO) {
        return file::read(path).map_err(file_failure);
    }
    let mut bytes = Vec::new();

    std::io::stdin().lock().read_to_end(&mut bytes).map_err(|source| {
        file_failure(FileError::Io { path: path.to_owned(), what: "read stdin", source })
    })?;
    file::decode_file(path, &bytes).map_err(file_failure)
}

/// Prints a snapshot's summary. Fails if the snapshot's records are inconsistent.
fn print_summary(contents: &SnapshotSummary, format: Format) -> Result<(), Failure> {
    print(&render_value(contents, |contents, now| contents.render(format, now), format)?)?;
    fail_on_findings(contents)
}

fn fail_on_findings(contents: &SnapshotSummary) -> Result<(), Failure> {
    match contents.findings.len() {
        0 => Ok(()),
        count => Err(Failure::new(
            Exit::Unhealthy,
            format!(
                "the file is intact, but its records are inconsistent: {}",
                format_count(count, "finding")
            ),
        )
        .with_advice(
            "The store had the same problems when the snapshot was taken. Keep older snapshots, and run \
             `metactl fsck` to check the store now.",
        )),
    }
}

/// Converts an I/O error or a damaged snapshot file into a failure.
fn file_failure(error: FileError) -> Failure {
    let exit = match &error {
        FileError::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound => Exit::NotFound,
        _ => Exit::Failed,
    };
    let failure = Failure::new(exit, error.to_string());
    match error {
        FileError::Damaged { .. } => failure.with_advice(
            "Nothing was changed. Pass a file exactly as `metactl snapshot save` wrote it: unpack it if it is \
             compressed, and copy it as a binary file.",
        ),
        FileError::Io { .. } => failure,
    }
}
