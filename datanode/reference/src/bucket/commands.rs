//! The subcommands of `datanode storage`, and the work of `check` and `sweep`.

use std::time::Duration;

use clap::{Args, Subcommand};
use datanode::{MetaClient, RegionId};
use datanode_object::{Error, LiveRegions, Location, ObjectRegions, Options, Routes, SweepReport};
use metasrv_settings::value;

use super::backups::{self, BackupFlags, RestoreFlags};
use super::{read_location, unusable_message};
use crate::client::{Connection, print, usage_error};
use crate::exit::CommandFailure;
use crate::flags::{BucketFlags, ClientFlags, Reader};

/// The subcommands of `datanode storage`.
#[derive(Subcommand)]
pub enum StorageCommand {
    /// Check that a bucket can hold regions: test the credentials, conditional writes and clock skew
    #[command(after_help = "Example:\n  datanode storage check --storage s3://my-bucket/regions")]
    Check(BucketFlags),
    /// Report the data that dropped and merged regions left behind. With --yes, mark it, and delete what an
    /// earlier sweep has marked
    #[command(
        after_help = "Example:\n  datanode storage sweep --storage s3://my-bucket/regions --keep 7d --yes"
    )]
    Sweep(SweepOptions),
    /// Back up a bucket while its datanodes write. Copies only what earlier backups lack
    #[command(
        after_help = "Example:\n  datanode storage backup --storage s3://my-bucket/regions --to /backups"
    )]
    Backup(BackupFlags),
    /// Restore a backup to an empty prefix. Then start the datanodes, and run `metactl recover`
    #[command(
        after_help = "Example:\n  datanode storage restore --from /backups --storage s3://my-bucket/regions"
    )]
    Restore(RestoreFlags),
}

/// The flags of `datanode storage sweep`.
#[derive(Args)]
pub struct SweepOptions {
    /// Delete only data that has not changed since a sweep marked it this long ago. With 0s, one run marks and
    /// deletes. Restoring an older metadata snapshot cannot bring back deleted data
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = value::duration)]
    keep: Duration,
    /// Mark and delete the data. Without this flag, the command only reports
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    bucket: BucketFlags,
    #[command(flatten)]
    client: ClientFlags,
}

impl StorageCommand {
    /// Runs the command and prints its result.
    pub(crate) async fn run(self) -> Result<(), CommandFailure> {
        match self {
            StorageCommand::Check(flags) => check(&location(&flags)?).await,
            StorageCommand::Sweep(options) => sweep(&options).await,
            StorageCommand::Backup(flags) => backups::backup(flags).await,
            StorageCommand::Restore(flags) => backups::restore(flags).await,
        }
    }
}

pub(super) fn location(flags: &BucketFlags) -> Result<Location, CommandFailure> {
    let mut reader = Reader::new(&flags.0, std::env::vars_os());
    read_location(&mut reader)
        .filter(|_| reader.problems.is_empty())
        .ok_or_else(|| usage_error(&reader.problems))
}

async fn check(location: &Location) -> Result<(), CommandFailure> {
    let report =
        datanode_object::check(location).await.map_err(|error| unusable_message(location, &error))?;
    report.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let millis = report.latency.as_secs_f64() * 1e3;
    print(
        format!("{location} honours conditional writes. A request takes about {millis:.0} ms.\n").as_bytes(),
    )
    .map(drop)
}

async fn sweep(options: &SweepOptions) -> Result<(), CommandFailure> {
    let (location, client) = (location(&options.bucket)?, Connection::new(&options.client)?.client);
    // Use `connect_existing`, because `connect` would turn a mistyped prefix into a new storage.
    let regions = ObjectRegions::connect_existing(&location, Options::default())
        .await
        .map_err(|error| unusable_message(&location, &error))?;
    let live = async {
        let routes = routes(&client).await;
        let routes =
            routes.map_err(|why| Error::Unavailable(format!("metasrv cannot list its regions: {why}")))?;
        let regions = routes.regions.iter().map(|region| RegionId(region.region_id));
        Ok(LiveRegions::new(routes.installation, regions).with_complete_up_to(routes.complete_up_to))
    };
    let report = regions.sweep(live, options.keep, options.yes).await.map_err(|error| error.to_string())?;
    print(describe(&report, options.yes).as_bytes())?;
    report.problems.iter().for_each(|problem| eprintln!("warning: {problem}"));
    Ok(())
}

/// Lists the regions as the leader knows them.
pub(super) async fn routes(client: &MetaClient) -> Result<Routes, String> {
    let changed = "the metasrv leader changed. Run the command again";
    let leader = client.ask_leader().await.map_err(|error| error.to_string())?;
    let status = client.admin().status_of(&leader.addr).await.map_err(|error| error.to_string())?;
    let listed = client.admin().list_regions(None).await.map_err(|error| error.to_string())?;
    client.leader().filter(|now| now.addr == leader.addr).ok_or(changed)?;
    Ok(Routes::new(status.installation, RegionId(status.complete_region_id), listed.regions))
}

pub(super) fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

fn describe(report: &SweepReport, has_deleted: bool) -> String {
    let verb = if has_deleted { "deleted" } else { "would delete" };
    let kept = report.kept.iter().map(|(region, reason)| format!("keeping region {region}: {reason}\n"));
    let regions = report.regions.iter().map(|region| format!("{verb} region {region}\n"));
    let databases = report.databases.iter().map(|(path, bytes)| format!("{verb} {path} ({})\n", mib(*bytes)));
    let marked = (report.marked_bytes > 0).then(|| {
        let (size, verb) = (mib(report.marked_bytes), if has_deleted { "Marked" } else { "Would mark" });
        format!("{verb} {size}. A sweep deletes that once --keep has passed since the mark.\n")
    });
    let text: String = kept.chain(regions).chain(databases).chain(marked).collect();
    text + &match has_deleted {
        _ if report.regions.is_empty() && report.databases.is_empty() => "Nothing to free.\n".to_owned(),
        true => format!("Freed {}.\n", mib(report.bytes())),
        false => format!("Would free {}. Add --yes to delete.\n", mib(report.bytes())),
    }
}
