//! `--dry-run`: what a command would do as things are now. It only reads; the leader checks again when the command is given.

use metasrv::report::dry_run::{Obstacle, cancel, migrate, transfer};
use metasrv::words::counted;
use metasrv_proto::admin::Route;
use serde::Serialize;

use crate::cli::{
    Command, Format, Global, KeyspaceCommand, LeaderCommand, NodeCommand, ProcedureCommand, RegionCommand,
    SnapshotCommand, Which,
};
use crate::exit::{Exit, Failure};
use crate::node;
use crate::output::{print, shown};
use crate::session::Session;
use crate::survey;
use crate::text::cell;

/// The names of its fields are a contract.
#[derive(Serialize)]
struct Plan {
    dry_run: bool,
    would: String,
}

/// Says what one of the commands would do that have the flag.
pub async fn run(command: Command, global: &Global) -> Result<(), Failure> {
    let session = &Session::start(global)?;
    let would = match command {
        Command::Node { command: NodeCommand::Drain(drain) } => {
            return node::drain::plan(session, drain.which).await;
        }
        Command::Node { command: NodeCommand::Decommission(wanted) } => {
            decommission(session, wanted.which).await?
        }
        Command::Region { command: RegionCommand::Migrate(wanted) } => {
            migrate(&session.operations().explain_region(wanted.region).await?, wanted.to)?
        }
        Command::Region { command: RegionCommand::Drop(wanted) } => {
            drop_region(session, wanted.region).await?
        }
        Command::Keyspace { command } => keyspace(session, command).await?,
        Command::Leader { command: LeaderCommand::Transfer { to, .. } } => {
            transfer(survey::take(session).await?.members(), &to)?
        }
        Command::Procedure { command: ProcedureCommand::Cancel { id, .. } } => {
            cancel(&session.operations().procedures().await?.procedures, id)?
        }
        Command::Snapshot { command: SnapshotCommand::Restore(wanted) } => {
            return crate::snapshot::restore::plan(&wanted, session.format).await;
        }
        _ => return Err(has_none()),
    };
    say(would, session.format)
}

fn say(would: String, format: Format) -> Result<(), Failure> {
    let page = |plan: &Plan, _| format!("This would {}. Nothing was changed.\n", cell(&plan.would));
    print(&shown(&Plan { dry_run: true, would }, page, format)?)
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

async fn decommission(session: &Session, which: Which) -> Result<String, Failure> {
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
        KeyspaceCommand::Drop(wanted) => {
            let regions = counted(routes(&wanted.name).await?.len(), "region");
            Ok(format!("drop keyspace {} with {regions}; their data would stay in the storage", wanted.name))
        }
        KeyspaceCommand::Split(wanted) => {
            let (routes, at) = (routes(&wanted.name).await?, wanted.at.map(|at| at.0));
            let is_meant =
                |route: &&Route| Some(route.region_id) == wanted.region || Some(start(route)) <= at;
            match routes.iter().rfind(is_meant).ok_or_else(|| not_found("such region in this keyspace"))? {
                route if Some(start(route)) == at => Err(refused("a region begins there already")),
                route => Ok(format!("split region {} on datanode {}", route.region_id, route.node_id)),
            }
        }
        KeyspaceCommand::Merge(wanted) => {
            let routes = routes(&wanted.name).await?;
            let found =
                routes.iter().zip(routes.iter().skip(1)).find(|(_, right)| start(right) == wanted.at.0);
            let (left, right) = found.ok_or_else(|| not_found("region that begins at this key"))?;
            Ok(format!(
                "merge region {} of datanode {} into region {} of datanode {}",
                right.region_id, right.node_id, left.region_id, left.node_id
            ))
        }
        _ => Err(has_none()),
    }
}

impl From<Obstacle> for Failure {
    fn from(obstacle: Obstacle) -> Failure {
        match obstacle {
            Obstacle::Refused(why) => refused(&why),
            Obstacle::NotFound(what) => not_found(what),
        }
    }
}

fn refused(why: &str) -> Failure {
    Failure::new(Exit::Refused, format!("this would be refused: {}", cell(why)))
}

fn not_found(what: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no {what}"))
}

fn has_none() -> Failure {
    Failure::new(Exit::Usage, "this command has no --dry-run")
}
