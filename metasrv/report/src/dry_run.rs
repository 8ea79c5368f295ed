//! Predicts the effect of changes for which the leader has no dry run. Each returned phrase completes "This
//! would ...".

use metasrv_proto::admin::{ExplainRegionResponse, Member, ProcedureView};

/// The reason why a change would fail in a dry run.
pub enum DryRunError {
    /// A safety check would refuse the change, with this message.
    Refused(String),
    /// The target of the change does not exist. The text completes "there is no ...".
    NotFound(&'static str),
}

/// Describes the migration of a region to datanode `to`, or to the best candidate if `to` is `None`.
pub fn describe_migration(known: &ExplainRegionResponse, to: Option<u64>) -> Result<String, DryRunError> {
    if known.procedure_id != 0 || known.node_health == "lost" {
        return Err(DryRunError::Refused(known.verdict.clone()));
    }
    let (region, from) = (known.region_id, known.node_id);
    match known.placement.iter().find(|node| to.map_or(node.outcome == "best", |to| to == node.node_id)) {
        Some(node) if ["best", "beaten"].contains(&node.outcome.as_str()) => {
            let pin = if to.is_some() { ", and pin it there" } else { "" };
            Ok(format!("move region {region} from datanode {from} to datanode {}{pin}", node.node_id))
        }
        Some(node) => Err(DryRunError::Refused(format!("datanode {}: {}", node.node_id, node.why))),
        None if to.is_some() => Err(DryRunError::NotFound("such datanode")),
        None => Err(DryRunError::Refused("no other datanode can take the region".to_owned())),
    }
}

/// Describes a leadership transfer to the replica named `to`, or to the next standby if `to` is empty.
pub fn describe_transfer(members: &[Member], to: &str) -> Result<String, DryRunError> {
    let next = members.iter().find(|it| it.role != "leader" && (to.is_empty() || it.name == to));
    Ok(format!("transfer leadership to {}", next.ok_or(DryRunError::NotFound("such standby"))?.name))
}

/// Describes the cancellation of the running procedure `id`.
pub fn describe_cancellation(running: &[ProcedureView], id: u64) -> Result<String, DryRunError> {
    let view =
        running.iter().find(|view| view.id == id).ok_or(DryRunError::NotFound("such running procedure"))?;
    Ok(format!("cancel {} {id} from datanode {}, which is {}", view.kind, view.from_node, view.state))
}
