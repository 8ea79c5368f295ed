//! Conversions between protobuf messages and metasrv's internal types.

use std::time::Duration;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, Role, Term};
use metasrv_core::stamp::Stamp;
use metasrv_proto::PROTOCOL_VERSION;
use metasrv_proto::admin::{self, Instruction, OpenRegions, RegionTarget, instruction};
use metasrv_proto::meta::{self, RequestHeader};
use tonic::Status;
use tonic::metadata::MetadataValue;
use tracing::Span;
use tracing::field::Empty;

/// Message of the error for a command that reached a replica after its term ended.
pub const NOT_LEADING: &str = "this replica does not lead any more; nothing was done";

/// Metadata key that marks a FAILED_PRECONDITION as sent by a replica that does not lead. The value is ignored.
const NOT_LEADER_KEY: &str = "metasrv-not-leader";

/// Returns the status with which a replica rejects a call that needs the leader.
pub fn not_leader_status(message: impl Into<String>) -> Status {
    let mut status = Status::failed_precondition(message);
    status.metadata_mut().insert(NOT_LEADER_KEY, MetadataValue::from_static("true"));
    status
}

/// Converts a stamp to its message.
pub fn encode_stamp(stamp: &Stamp) -> Box<admin::Stamp> {
    let Stamp { term, began_at_ms, revision, wait } = *stamp;
    let wait_ms = crate::clock::millis(wait);
    Box::new(admin::Stamp { term: term.0, term_began_at_ms: began_at_ms, revision, wait_ms })
}

/// Converts a message to its stamp.
pub fn decode_stamp(stamp: &admin::Stamp) -> Stamp {
    let admin::Stamp { term, term_began_at_ms: began_at_ms, revision, wait_ms } = *stamp;
    Stamp { term: Term(term), began_at_ms, revision, wait: Duration::from_millis(wait_ms) }
}

/// Returns whether a replica rejected a call because it does not lead.
pub fn is_not_leader(status: &Status) -> bool {
    status.metadata().contains_key(NOT_LEADER_KEY)
}

/// Converts a protobuf role number to a [`Role`]. Returns `None` for an unknown number.
pub fn role(number: i32) -> Option<Role> {
    Some(match meta::Role::try_from(number).ok()? {
        meta::Role::Datanode => Role::Datanode,
        meta::Role::Frontend => Role::Frontend,
        meta::Role::Flownode => Role::Flownode,
    })
}

/// Returns the node that a request header identifies, or `None` if its role is unknown.
pub fn node_key(header: &meta::RequestHeader) -> Option<NodeKey> {
    Some(NodeKey {
        role: role(header.role)?,
        cluster: ClusterId(header.cluster_id),
        id: NodeId(header.member_id),
    })
}

/// Builds the header of a response to `node`.
pub fn response_header(node: &NodeKey, term: Term, installation: u64) -> meta::ResponseHeader {
    meta::ResponseHeader {
        protocol_version: PROTOCOL_VERSION,
        cluster_id: node.cluster.0,
        member_id: node.id.0,
        term: term.0,
        installation,
        ..Default::default()
    }
}

/// Builds the error field of a response header.
pub fn error(code: i32, message: impl Into<String>) -> meta::Error {
    meta::Error { code, err_msg: message.into(), known_node_epoch: 0 }
}

/// Builds a peer message that has an address but no id.
pub fn peer(addr: &str) -> meta::Peer {
    meta::Peer { id: 0, addr: addr.to_owned() }
}

/// Builds an instruction for a datanode to open `regions`.
pub fn open_regions(term: Term, regions: Vec<RegionTarget>) -> Instruction {
    Instruction {
        term: term.0,
        action: Some(instruction::Action::OpenRegions(OpenRegions { regions })),
        ..Instruction::default()
    }
}

/// Returns the tracing span for a heartbeat. The span is disabled if the header has no trace context.
pub fn heartbeat_span(header: Option<&RequestHeader>, sequence: u64) -> Span {
    let Some(header) = header else { return Span::none() };
    let span = metasrv_trace::message_span(&header.tracing_context, || {
        tracing::info_span!("heartbeat", trace_id = Empty, node = header.member_id, sequence)
    });
    if !span.is_none() {
        span.in_scope(|| tracing::info!("came"));
    }
    span
}

/// Returns the tracing span for an `AskLeader` request. The span is disabled if the header has no trace
/// context.
pub fn ask_leader_span(header: Option<&RequestHeader>) -> Span {
    let Some(header) = header else { return Span::none() };
    metasrv_trace::message_span(&header.tracing_context, || {
        tracing::info_span!("ask_leader", trace_id = Empty, node = header.member_id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_non_leader_is_recognized_by_its_marker_or_by_the_text_of_a_released_server() {
        assert!(is_not_leader(&not_leader_status("any text")));
        assert!(!is_not_leader(&Status::failed_precondition("the node is being drained")));
    }
}
