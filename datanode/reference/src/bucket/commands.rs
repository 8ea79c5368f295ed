//! `datanode storage check` and `datanode storage sweep`.

use std::time::Duration;

use clap::{Args, Subcommand};
use datanode::{MetaClient, RegionId};
use datanode_object::{Error, LiveRegions, Location, ObjectRegions, Options, SweepReport};
use metasrv_settings::value;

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
    /// Report the data that dropped and merged regions left behind. With --yes, delete it
    #[command(
        after_help = "Example:\n  datanode storage sweep --storage s3://my-bucket/regions --keep 7d --yes"
    )]
    Sweep(SweepOptions),
}

/// The flags of `datanode storage sweep`.
#[derive(Args)]
pub struct SweepOptions {
    /// Keep a region's data if a datanode had the region open less than this long ago. Restoring an older
    /// metadata snapshot cannot bring back data that this command has deleted
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = value::duration)]
    keep: Duration,
    /// Delete the data. Without this flag, the command only reports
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
        }
    }
}

fn location(flags: &BucketFlags) -> Result<Location, CommandFailure> {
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
        live_regions(&client)
            .await
            .map_err(|why| Error::Unavailable(format!("metasrv cannot list its regions: {why}")))
    };
    let report = regions.sweep(live, options.keep, options.yes).await.map_err(|error| error.to_string())?;
    print(describe(&report, options.yes).as_bytes()).map(drop)
}

async fn live_regions(client: &MetaClient) -> Result<LiveRegions, String> {
    let listed = client.admin().list_regions(None).await.map_err(|error| error.to_string())?;
    let leader = client.leader().ok_or("the metasrv leader changed. Run the command again")?;
    let status = client.admin().status_of(&leader.addr).await.map_err(|error| error.to_string())?;
    Ok(LiveRegions::new(status.installation, listed.regions.iter().map(|region| RegionId(region.region_id))))
}

fn describe(report: &SweepReport, has_deleted: bool) -> String {
    let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
    let verb = if has_deleted { "deleted" } else { "would delete" };
    let kept = report.kept.iter().map(|(region, reason)| format!("keeping region {region}: {reason}\n"));
    let regions = report.regions.iter().map(|region| format!("{verb} region {region}\n"));
    let databases = report.databases.iter().map(|(path, bytes)| format!("{verb} {path} ({})\n", mib(*bytes)));
    let text: String = kept.chain(regions).chain(databases).collect();
    text + &match has_deleted {
        _ if report.regions.is_empty() && report.databases.is_empty() => "Nothing to free.\n".to_owned(),
        true => format!("Freed {}.\n", mib(report.bytes())),
        false => format!("Would free {}. Add --yes to delete.\n", mib(report.bytes())),
    }
}
