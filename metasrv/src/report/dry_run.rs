//! What a change would do as things are now, for changes of which the leader has no dry run. Each sentence follows "This would".

use metasrv_proto::admin::{ExplainRegionResponse, Member, ProcedureView};

/// Why a change would not be made.
pub enum Obstacle {
    /// A safety check would refuse it, in these words.
    Refused(String),
    /// What it is about does not exist. The words follow "there is no".
    NotFound(&'static str),
}

/// Of the move of a region to this datanode, or to the best one.
pub fn migrate(known: &ExplainRegionResponse, to: Option<u64>) -> Result<String, Obstacle> {
    if known.procedure_id != 0 || known.node_health == "lost" {
        return Err(Obstacle::Refused(known.verdict.clone()));
    }
    let (region, from) = (known.region_id, known.node_id);
    match known.placement.iter().find(|node| to.map_or(node.outcome == "best", |to| to == node.node_id)) {
        Some(node) if ["best", "beaten"].contains(&node.outcome.as_str()) => {
            Ok(format!("move region {region} from datanode {from} to datanode {}", node.node_id))
        }
        Some(node) => Err(Obstacle::Refused(format!("datanode {}: {}", node.node_id, node.why))),
        None if to.is_some() => Err(Obstacle::NotFound("such datanode")),
        None => Err(Obstacle::Refused("no other datanode can take it".to_owned())),
    }
}

/// Of a hand-over to the replica of this name, or to the next one if the name is empty.
pub fn transfer(members: &[Member], to: &str) -> Result<String, Obstacle> {
    let next = members.iter().find(|it| it.role != "leader" && (to.is_empty() || it.name == to));
    Ok(format!("hand the lead to {}", next.ok_or(Obstacle::NotFound("such follower"))?.name))
}

/// Of cancelling one of these procedures.
pub fn cancel(at_work: &[ProcedureView], id: u64) -> Result<String, Obstacle> {
    let view = at_work.iter().find(|view| view.id == id).ok_or(Obstacle::NotFound("such procedure"))?;
    Ok(format!("cancel {} {id} from datanode {}, which is {}", view.kind, view.from_node, view.state))
}
