//! Implements `--dry-run`, which predicts a command's effect from the current state.
//!
//! A dry run only reads. The leader checks the request again when the real command runs.

use metasrv_base::format::{format_count, unknown_id, unknown_name};
use metasrv_proto::admin::Route;
use metasrv_proto::key_text::format_bound;
use metasrv_report::dry_run::{DryRunError, describe_cancellation, describe_migration, describe_transfer};
use metasrv_report::text::cell;
use metasrv_settings::shell::quote;
use serde::Serialize;

use crate::cli::{
    Command, Format, GlobalArgs, KeyspaceCommand, LeaderCommand, NodeArg, NodeCommand, ProcedureCommand,
    RegionCommand, SnapshotCommand,
};
use crate::exit::{Exit, Failure};
use crate::keyspace::keys::{BoundArg, is_hashed};
use crate::output::{print, render_value};
use crate::session::Session;
use crate::{node, procedure, survey};

/// The output of a dry run. The JSON field names are stable.
#[derive(Serialize)]
struct DryRunPlan {
    /// Always true.
    dry_run: bool,
    /// A description of the change that the command would make.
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
            migrate(session, args.region, args.to).await?
        }
        Command::Region { command: RegionCommand::Drop(args) } => drop_region(session, args.region).await?,
        Command::Keyspace { command } => keyspace(session, command).await?,
        Command::Leader { command: LeaderCommand::Transfer { to, .. } } => transfer(session, &to).await?,
        Command::Procedure { command: ProcedureCommand::Cancel { id, .. } } => {
            let running = session.operations().procedures().await?.procedures;
            procedure::find_running(&running, id)?;
            describe_cancellation(&running, id)?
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

async fn migrate(session: &Session, region: u64, to: Option<u64>) -> Result<String, Failure> {
    let known = session.operations().explain_region(region).await?;
    describe_migration(&known, to).map_err(|error| match (error, to) {
        (DryRunError::NotFound(_), Some(to)) => {
            let nodes = known.placement.iter().map(|node| node.node_id).chain([known.node_id]);
            Failure::new(Exit::NotFound, unknown_id("datanode", to, nodes))
        }
        (error, _) => error.into(),
    })
}

async fn transfer(session: &Session, to: &str) -> Result<String, Failure> {
    let survey = survey::query_all(session).await?;
    describe_transfer(survey.members(), to).map_err(|error| match error {
        DryRunError::NotFound(_) if to.is_empty() => not_found("standby that could lead"),
        DryRunError::NotFound(_) => {
            let standbys = survey.members().iter().filter(|member| member.role != "leader");
            Failure::new(Exit::NotFound, unknown_name("standby", to, standbys.map(|member| &member.name)))
        }
        error @ DryRunError::Refused(_) => error.into(),
    })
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
        return Err(refused(&format!(
            "region {region} belongs to keyspace {}, and can only be dropped with it",
            known.group
        )));
    }
    Ok(format!("drop region {region} of datanode {}; its data would stay in the storage", known.node_id))
}

async fn decommission(session: &Session, which: NodeArg) -> Result<String, Failure> {
    let nodes = session.admin().list_nodes_briefly().await?.nodes;
    let datanodes = || nodes.iter().filter(|it| it.role == "datanode" && it.cluster_id == which.cluster);
    let unknown =
        || Failure::new(Exit::NotFound, unknown_id("datanode", which.node, datanodes().map(|it| it.node_id)));
    match datanodes().find(|it| it.node_id == which.node).ok_or_else(unknown)? {
        node if node.regions > 0 || node.duty != "cordoned" => Err(refused(&format!(
            "datanode {} is not drained. Run `metactl node drain {which} --wait`",
            which.node
        ))),
        node if node.connected => {
            Err(refused(&format!("datanode {} is still connected. Stop it first", which.node)))
        }
        node => Ok(format!("remove datanode {} at {} permanently", node.node_id, node.addr)),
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
            let at = args.at.map(|at| BoundArg::parse(at, args.literal)).transpose()?;
            let routes = routes(&args.name).await?;
            let at = at.map(|at| at.resolve(&args.name, is_hashed(&routes))).transpose()?;
            let is_meant = |route: &&Route| Some(route.region_id) == args.region || Some(start(route)) <= at;
            let unknown = || {
                let ids = routes.iter().map(|route| route.region_id);
                let what = unknown_id("region", args.region.unwrap_or_default(), ids);
                Failure::new(Exit::NotFound, format!("in keyspace {}, {what}", args.name))
            };
            match routes.iter().rfind(is_meant).ok_or_else(unknown)? {
                route if Some(start(route)) == at => {
                    Err(refused(&format!("region {} already begins at this key", route.region_id)))
                }
                route => Ok(format!("split region {} on datanode {}", route.region_id, route.node_id)),
            }
        }
        KeyspaceCommand::Merge(args) => {
            let at = BoundArg::parse(args.at, args.literal)?;
            let routes = routes(&args.name).await?;
            let at = at.resolve(&args.name, is_hashed(&routes))?;
            let found = routes.iter().zip(routes.iter().skip(1)).find(|(_, right)| start(right) == at);
            let (left, right) = found.ok_or_else(|| {
                not_found(&format!("region that begins at {}", format_bound(&at, is_hashed(&routes))))
                    .with_advice(format!("`metactl keyspace show {}` lists the bounds.", quote(&args.name)))
            })?;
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
