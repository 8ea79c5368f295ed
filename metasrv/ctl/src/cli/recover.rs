//! Flags of `metactl recover`.

use std::time::Duration;

use clap::Args;
use metasrv_core::keyspace::check_name;

use super::commands::ReasonArg;
use super::value;

/// The arguments of `metactl recover`.
#[derive(Args)]
pub struct RecoverArgs {
    /// Name of a keyspace whose name the storage lacks, or whose name is taken. The plan shows the ids. A dropped
    /// keyspace that you name is brought back. Repeat the flag for several keyspaces
    #[arg(long = "name", value_name = "ID=NAME", value_parser = parse_name)]
    pub names: Vec<(u64, String)>,
    /// Bring back a keyspace although no storage has some of its keys. Those keys start empty
    #[arg(long)]
    pub allow_gaps: bool,
    /// Minimum time for which the leader waits for old leases. Needed only if the lost leader had a higher region-lease
    /// than all running replicas, and none of its datanodes returns
    #[arg(long, value_name = "DURATION", value_parser = value::parse_age, default_value = "0s", hide_default_value = true)]
    pub wait: Duration,
    /// Show the plan, and change nothing
    #[arg(long = "dry-run")]
    pub plan_only: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
    /// The reason to record in the event log.
    #[command(flatten)]
    pub why: ReasonArg,
}

fn parse_name(text: &str) -> Result<(u64, String), String> {
    let parts = text.split_once('=').and_then(|(id, name)| Some((id.trim().parse().ok()?, name.trim())));
    let (id, name) = parts.ok_or("expected a keyspace's id and its name, such as 4294967297=orders")?;
    check_name(name).map_err(|error| error.to_string())?;
    Ok((id, name.to_owned()))
}
