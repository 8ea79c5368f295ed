//! `datanode storage backup` and `datanode storage restore`.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use datanode::RegionId;
use datanode_object::{BackupOptions, BackupProgress, BackupReport, Location, Routes};
use parking_lot::Mutex;
use rustix::fs::Mode;
use tokio::time::Instant;

use super::commands::{location, mib, routes};
use crate::client::{Connection, print, usage_error};
use crate::exit::CommandFailure;
use crate::flags::{BucketFlags, ClientFlags, Reader};

/// Interval between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The nice value of a backup, so that it does not slow down a datanode on the same machine.
const NICENESS: i32 = 10;

/// Time limit for listing metasrv's regions, and for reporting a backup to it.
const METASRV_TIMEOUT: Duration = Duration::from_secs(5);

/// The prefix of the variables that replace the `AWS_` variables for the place of the backups.
const VARIABLE_PREFIX: &str = "BACKUP_";

/// The flags of `datanode storage backup`.
#[derive(Args)]
pub struct BackupFlags {
    /// Where the backups are kept: s3://BUCKET/PREFIX or a directory. For other keys than those of --storage, set
    /// BACKUP_AWS_ACCESS_KEY_ID and BACKUP_AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "URL")]
    to: String,
    /// URL of the S3 server of --to [default: that of --storage]
    #[arg(long, value_name = "URL")]
    to_endpoint: Option<String>,
    /// AWS region of --to [default: that of --storage]
    #[arg(long, value_name = "NAME")]
    to_region: Option<String>,
    /// Also read the objects that earlier backups have verified, and replace damaged ones
    #[arg(long)]
    verify_all: bool,
    /// Leave out a damaged or lost region, which makes the backup incomplete. Repeat the flag for several regions
    #[arg(long, value_name = "REGION")]
    without_region: Vec<u64>,
    #[command(flatten)]
    bucket: BucketFlags,
    #[command(flatten)]
    client: ClientFlags,
}

/// The flags of `datanode storage restore`.
#[derive(Args)]
pub struct RestoreFlags {
    /// Where the backups are kept: s3://BUCKET/PREFIX or a directory. For other keys than those of --storage, set
    /// BACKUP_AWS_ACCESS_KEY_ID and BACKUP_AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "URL")]
    from: String,
    /// URL of the S3 server of --from [default: that of --storage]
    #[arg(long, value_name = "URL")]
    from_endpoint: Option<String>,
    /// AWS region of --from [default: that of --storage]
    #[arg(long, value_name = "NAME")]
    from_region: Option<String>,
    /// Name of the backup [default: the newest, if it is complete]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Only read the backup and verify its checksums. Needs no --storage
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    bucket: BucketFlags,
}

pub(super) async fn backup(flags: BackupFlags) -> Result<(), CommandFailure> {
    let source = location(&flags.bucket)?;
    let destination = backup_location("to", (&flags.to, flags.to_endpoint, flags.to_region), &flags.bucket)?;
    // If this fails, the backup runs at the normal priority.
    let _ = rustix::process::nice(NICENESS);
    let mut options = options_with_progress();
    options.verify_all = flags.verify_all;
    options.without_regions = flags.without_region.into_iter().map(RegionId).collect();
    eprintln!("backing up {source} to {destination}");
    let metasrv = connect(&flags.client);
    let listed = list_routes(&metasrv).await;
    let unlisted = listed.as_ref().err().filter(|_| metasrv.is_ok()).cloned();
    options.routes = listed.ok();
    let report = datanode_object::backup(&source, &destination, &options)
        .await
        .inspect_err(|_| {
            unlisted.iter().for_each(|why| eprintln!("note: metasrv did not list its regions: {why}"))
        })
        .map_err(naming("--to", &destination))?;
    close_to_others(&destination);
    let verdict =
        if report.lacking().is_some() { "verified, but incomplete" } else { "complete and verified" };
    let text = format!("Backup {} is {verdict}. Copied {}.\n", describe(&report), mib(report.copied_bytes));
    print(text.as_bytes())?;
    if report.outdated_tables > 0 {
        eprintln!(
            "note: an earlier SlateDB release wrote {} of its tables. The datanodes rewrite them once their regions have been \
             open for --gc-delay. Back up again then, before the next upgrade",
            report.outdated_tables
        );
    }
    if let Err(why) = record(&report, &destination, metasrv).await {
        eprintln!("note: `metactl doctor` will not know of this backup: {why}");
    }
    Ok(())
}

/// Keeps other users out of a directory of backups, if an earlier version has filled it with readable files.
fn close_to_others(place: &Location) {
    let Some(directory) = place.to_string().strip_prefix("file://").map(str::to_owned) else { return };
    let is_readable = |found: rustix::fs::Stat| Mode::from_raw_mode(found.st_mode).contains(Mode::ROTH);
    if !rustix::fs::stat(format!("{directory}/storage")).is_ok_and(is_readable) {
        return;
    }
    let closed = rustix::fs::stat(&directory)
        .and_then(|found| rustix::fs::chmod(&directory, Mode::from_raw_mode(found.st_mode) - Mode::RWXO));
    if let Err(error) = closed {
        eprintln!("warning: other users may be able to read earlier backups in {directory}: {error}");
    }
}

/// Returns a client of metasrv, if the command knows a replica.
fn connect(flags: &ClientFlags) -> Result<Connection, String> {
    let metasrv = Connection::new(flags).map_err(|failure| failure.why)?;
    Some(metasrv)
        .filter(|it| it.is_configured)
        .ok_or_else(|| "no replica is known. Pass --metasrv or --bundle".to_owned())
}

async fn list_routes(metasrv: &Result<Connection, String>) -> Result<Routes, String> {
    let listed = tokio::time::timeout(METASRV_TIMEOUT, routes(&metasrv.as_ref()?.client)).await;
    listed.map_err(|_| format!("no leader responded within {METASRV_TIMEOUT:?}"))?
}

/// Reports a complete backup to metasrv.
async fn record(
    report: &BackupReport,
    place: &Location,
    metasrv: Result<Connection, String>,
) -> Result<(), String> {
    if let Some(lacking) = report.lacking() {
        return Err(format!("it lacks {lacking}"));
    }
    let metasrv = metasrv?;
    let operations = metasrv.client.operations().with_deadline(METASRV_TIMEOUT);
    operations.record_backup(&report.storage_id, &place.to_string()).await.map_err(|error| error.to_string())
}

pub(super) async fn restore(flags: RestoreFlags) -> Result<(), CommandFailure> {
    let source =
        backup_location("from", (&flags.from, flags.from_endpoint, flags.from_region), &flags.bucket)?;
    let mut options = options_with_progress();
    options.name = flags.backup;
    let text = if flags.dry_run {
        let report =
            datanode_object::verify_backup(&source, &options).await.map_err(naming("--from", &source))?;
        format!("Backup {} is intact. Nothing was changed.\n", describe(&report))
    } else {
        let destination = location(&flags.bucket)?;
        eprintln!("restoring from {source} to {destination}");
        let report = datanode_object::restore(&source, &destination, &options)
            .await
            .map_err(naming("--from", &source))?;
        let moved = report.moved_to.as_ref().map(|folder| {
            format!("Moved the leftovers of the erased storage to {folder}/ in the same prefix. No datanode needs them.\n")
        });
        format!(
            "{}Restored backup {}.\nOnce the datanodes run on {destination}, adopt it with: metactl recover\n",
            moved.unwrap_or_default(),
            describe(&report)
        )
    };
    print(text.as_bytes()).map(drop)
}

/// Makes an error about the place of the backups name that place's flags, instead of those of the storage.
fn naming<E: ToString>(flag: &str, place: &Location) -> impl FnOnce(E) -> String {
    move |error| match error.to_string() {
        text if text.contains(&format!("{place} cannot be used")) => text.replace("--storage", flag),
        text => text,
    }
}

fn describe(report: &BackupReport) -> String {
    let lacking = report.lacking().map(|lacking| format!(", without {lacking}")).unwrap_or_default();
    let plural = if report.regions == 1 { "" } else { "s" };
    format!("{} ({} region{plural}, {}{lacking})", report.name, report.regions, mib(report.bytes))
}

fn options_with_progress() -> BackupOptions {
    let printed = Mutex::new(Instant::now());
    let mut options = BackupOptions::default();
    options.progress =
        Some(Arc::new(move |BackupProgress { objects, total_objects, copied_bytes, .. }| {
            let mut printed = printed.lock();
            if objects == total_objects || printed.elapsed() >= PROGRESS_INTERVAL {
                *printed = Instant::now();
                eprintln!("{objects} of {total_objects} objects, {} copied", mib(copied_bytes));
            }
        }));
    options
}

/// Parses the place of the backups. `flag` is its flag's name.
fn backup_location(
    flag: &str,
    (text, endpoint, region): (&str, Option<String>, Option<String>),
    storage: &BucketFlags,
) -> Result<Location, CommandFailure> {
    let invalid =
        |suffix: &str, why: &dyn std::fmt::Display| usage_error(&[format!("--{flag}{suffix}: {why}")]);
    let text = match text.trim() {
        // A mistyped URL, such as s3:/bucket, must not become a directory.
        path if !path.split('/').next().unwrap_or_default().contains(':') => {
            format!("file://{}", std::path::absolute(path).map_err(|error| invalid("", &error))?.display())
        }
        url => url.to_owned(),
    };
    let mut location: Location = text.parse().map_err(|error| invalid("", &error))?;
    let variables = || {
        std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
    };
    let own: Vec<(String, String)> = variables()
        .filter_map(|(name, value)| Some((name.strip_prefix(VARIABLE_PREFIX)?.to_owned(), value)))
        .collect();
    let has_own = |start: &str| own.iter().any(|(name, _)| name.starts_with(start));
    let (reader, is_s3) =
        (Reader::new(&storage.0, std::env::vars_os()), !location.to_string().starts_with("file:"));
    let inherit = |setting, variable| reader.text(setting).filter(|_| is_s3 && !has_own(variable));
    if let Some(url) = endpoint.or_else(|| inherit("storage-endpoint", "AWS_ENDPOINT")) {
        location = location.with_endpoint(&url).map_err(|error| invalid("-endpoint", &error))?;
    }
    if let Some(region) = region.or_else(|| inherit("storage-region", "AWS_REGION")) {
        location = location.with_region(&region).map_err(|error| invalid("-region", &error))?;
    }
    // The session token of the storage's keys does not belong to other keys.
    let is_replaced = |name: &str| {
        (has_own("AWS_ACCESS_KEY_ID") && name.ends_with("_TOKEN"))
            || (has_own("AWS_ENDPOINT") && name.starts_with("AWS_ENDPOINT"))
    };
    Ok(location.with_variables(variables().filter(|(name, _)| !is_replaced(name)).chain(own.clone())))
}
