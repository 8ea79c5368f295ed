//! Implements `--dry-run`, which predicts a command's effect from the current state.
//!
//! A dry run only reads. The leader checks the request again when the real command runs.

use metasrv_base::format::format_count;
use metasrv_proto::admin::Route;
use metasrv_report::dry_run::{DryRunError, describe_cancellation, describe_migration, describe_transfer};
use metasrv_report::text::cell;
use serde::Serialize;

use crate::cli::{
    Command, Format, GlobalArgs, KeyspaceCommand, LeaderCommand, NodeArg, NodeCommand, ProcedureCommand,
    RegionCommand, SnapshotCommand,
};
use crate::exit::{Exit, Failure};
use crate::output::{print, render_value};
use crate::session::Session;
use crate::{node, survey};

/// The output of a dry run. The JSON field names are stable.
#[derive(Serialize)]
struct DryRunPlan {
    dry_run: bool,
    would: String,
}

/// Prints what `command` would do. Fails if the command has no dry run.
pub async fn run(command: Command, global: &GlobalArgs) -> Result<(), Failure> {
    let session = &Session::start(global)?;
    let would = match command {
        Command::Node { command: NodeCommand::Drain(drain) } => {
            return node::drain::plan(session, drain.which).await;
        }
        Command::Node { command: NodeCommand::Decommission(args) } => {
            decommission(session, args.which).await?
        }
        Command::Region { command: RegionCommand::Migrate(args) } => {
            describe_migration(&session.operations().explain_region(args.region).await?, args.to)?
        }
        Command::Region { command: RegionCommand::Drop(args) } => drop_region(session, args.region).await?,
        Command::Keyspace { command } => keyspace(session, command).await?,
        Command::Leader { command: LeaderCommand::Transfer { to, .. } } => {
            describe_transfer(survey::query_all(session).await?.members(), &to)?
        }
        Command::Procedure { command: ProcedureCommand::Cancel { id, .. } } => {
            describe_cancellation(&session.operations().procedures().await?.procedures, id)?
        }
        Command::Snapshot { command: SnapshotCommand::Restore(args) } => {
            return crate::snapshot::restore::plan(&args, session.format).await;
        }
        _ => return Err(unsupported()),
    };
    print_plan(would, session.format)
}

fn print_plan(would: String, format: Format) -> Result<(), Failure> {
    let page = |plan: &DryRunPlan, _| format!("This would {}. Nothing was changed.\n", cell(&plan.would));
    print(&render_value(&DryRunPlan { dry_run: true, would }, page, format)?)
}

async fn drop_region(session: &Session, region: u64) -> Result<String, Failure> {
    let known = session.operations().explain_region(region).await?;
    if known.procedure_id != 0 {
        return Err(refused(&known.verdict));
    }
    if !known.group.is_empty()
        && let Ok(keyspace) = session.keyspaces().show(&known.group).await
        && keyspace.routes.iter().any(|route| route.region_id == region)
    {
        return Err(refused(&format!("region {region} has keys of keyspace {}", known.group)));
    }
    Ok(format!("drop region {region} of datanode {}; its data would stay in the storage", known.node_id))
}

async fn decommission(session: &Session, which: NodeArg) -> Result<String, Failure> {
    let nodes = session.admin().list_live_nodes().await?.nodes;
    let found = nodes
        .iter()
        .find(|it| it.role == "datanode" && (it.node_id, it.cluster_id) == (which.node, which.cluster));
    match found.ok_or_else(|| not_found("such datanode"))? {
        node if node.regions > 0 || node.duty != "cordoned" => {
            Err(refused(&format!("it is not drained: metactl node drain {which} --wait")))
        }
        node if node.connected => Err(refused("it is connected: stop it first")),
        node => Ok(format!("forget datanode {} at {}", node.node_id, node.addr)),
    }
}

async fn keyspace(session: &Session, command: KeyspaceCommand) -> Result<String, Failure> {
    let routes = async |name: &str| session.keyspaces().show(name).await.map(|found| found.routes);
    let start = |route: &Route| route.range.as_ref().map(|range| range.start.clone()).unwrap_or_default();
    match command {
        KeyspaceCommand::Drop(args) => {
            let regions = format_count(routes(&args.name).await?.len(), "region");
            Ok(format!("drop keyspace {} with {regions}; their data would stay in the storage", args.name))
        }
        KeyspaceCommand::Split(args) => {
            let (routes, at) = (routes(&args.name).await?, args.at.map(|at| at.0));
            let is_meant = |route: &&Route| Some(route.region_id) == args.region || Some(start(route)) <= at;
            match routes.iter().rfind(is_meant).ok_or_else(|| not_found("such region in this keyspace"))? {
                route if Some(start(route)) == at => Err(refused("a region begins there already")),
                route => Ok(format!("split region {} on datanode {}", route.region_id, route.node_id)),
            }
        }
        KeyspaceCommand::Merge(args) => {
            let routes = routes(&args.name).await?;
            let found = routes.iter().zip(routes.iter().skip(1)).find(|(_, right)| start(right) == args.at.0);
            let (left, right) = found.ok_or_else(|| not_found("region that begins at this key"))?;
            Ok(format!(
                "merge region {} of datanode {} into region {} of datanode {}",
                right.region_id, right.node_id, left.region_id, left.node_id
            ))
        }
        _ => Err(unsupported()),
    }
}

impl From<DryRunError> for Failure {
    fn from(obstacle: DryRunError) -> Failure {
        match obstacle {
            DryRunError::Refused(why) => refused(&why),
            DryRunError::NotFound(what) => not_found(what),
        }
    }
}

fn refused(why: &str) -> Failure {
    Failure::new(Exit::Refused, format!("this would be refused: {}", cell(why)))
}

fn not_found(what: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no {what}"))
}

fn unsupported() -> Failure {
    Failure::new(Exit::Usage, "this command has no --dry-run")
}
