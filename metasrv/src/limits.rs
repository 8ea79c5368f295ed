//! Bad input gets a clear error that names the field, and changes nothing.

use metasrv_core::id::{Incarnation, NodeKey, Role, Term};
use metasrv_proto::PROTOCOL_VERSION;
use metasrv_proto::admin::RegionSet;
use metasrv_proto::meta::{HeartbeatRequest, RequestHeader};
use tonic::Status;

use crate::wire;

/// Bytes of one inbound message: a node with 100,000 regions at 100 bytes each, and room.
pub const MESSAGE_BYTES: usize = 16 << 20;
/// Bytes of an operator's reason.
pub const REASON_BYTES: usize = 1_024;
/// The shortest pause, resumption or announced restart. Less is over before anybody has read the answer.
pub const SHORTEST_MS: u64 = 1_000;
/// Regions in one heartbeat.
const REGION_STATS: usize = 100_000;
/// Bytes of an address.
const ADDR_BYTES: usize = 256;
/// Bytes of a name, version, engine, or subject.
const NAME_BYTES: usize = 256;
/// Terms that a backup may lie behind: a change of leader a minute, for ten weeks.
const TERMS_AHEAD: u64 = 100_000;
/// Entries of a map.
const MAP_ENTRIES: usize = 64;
/// No clock shows so many milliseconds since 1970.
const LATEST_NODE_EPOCH: u64 = 1 << 48;
/// A process that is told of a newer one of its node takes the next epoch. So far above the newest one that is known it may be, whatever
/// that has; it would take 2^43 processes to come to the end.
const EPOCHS_AHEAD: u64 = 1 << 20;
/// No number of changes leads here. A route that was raised above it could not be raised much further.
const HIGHEST_EPOCH: u64 = 1 << 62;
/// Bytes of a map's values in all, and of a mailbox message's JSON.
const PAYLOAD_BYTES: usize = 1 << 20;

/// A field of the message that breaks a rule.
fn invalid(field: &str, rule: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{field}: {rule}"))
}

/// A field of the message that is too large.
fn exceeded(field: &str, limit: usize, found: usize) -> Status {
    Status::resource_exhausted(format!("{field}: at most {limit} are accepted, this message has {found}"))
}

fn text(field: &str, value: &str, limit: usize) -> Result<(), Status> {
    if value.len() > limit { Err(exceeded(&format!("{field} (bytes)"), limit, value.len())) } else { Ok(()) }
}

/// host:port with a port other than 0.
fn address(field: &str, value: &str) -> Result<(), Status> {
    text(field, value, ADDR_BYTES)?;
    let parsed = metasrv_tls::dial::dialed(value).rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && !host.contains(|c: char| c.is_whitespace() || c.is_control() || c == '/' || c == '@')
            && (!host.contains(':') || (host.starts_with('[') && host.ends_with(']')))
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if parsed { Ok(()) } else { Err(invalid(field, format!("{value:?} is not host:port"))) }
}

/// Checks a header; returns the node it names.
///
/// # Errors
/// INVALID_ARGUMENT naming the field.
pub fn header(header: Option<&RequestHeader>) -> Result<(&RequestHeader, NodeKey), Status> {
    let header = header.ok_or_else(|| invalid("header", "is missing"))?;
    if header.protocol_version != PROTOCOL_VERSION {
        let rule = format!("{} is not spoken here, only {PROTOCOL_VERSION}", header.protocol_version);
        return Err(invalid("header.protocol_version", rule));
    }
    map("header.tracing_context", header.tracing_context.iter().map(|(key, value)| key.len() + value.len()))?;
    let node = wire::node_key(header)
        .ok_or_else(|| invalid("header.role", format!("{} is unknown", header.role)))?;
    Ok((header, node))
}

fn map(field: &str, sizes: impl ExactSizeIterator<Item = usize>) -> Result<(), Status> {
    if sizes.len() > MAP_ENTRIES {
        return Err(exceeded(&format!("{field} (entries)"), MAP_ENTRIES, sizes.len()));
    }
    let bytes = sizes.fold(0_usize, usize::saturating_add);
    if bytes > PAYLOAD_BYTES {
        Err(exceeded(&format!("{field} (bytes)"), PAYLOAD_BYTES, bytes))
    } else {
        Ok(())
    }
}

/// Checks the highest term that a sender has seen. One that is above our own comes from before the store was set back;
/// one that is far above it comes from a mistake, and would use the terms up.
///
/// # Errors
/// INVALID_ARGUMENT naming the field.
pub fn term(header: &RequestHeader, own: Term) -> Result<(), Status> {
    if header.term > own.0.saturating_add(TERMS_AHEAD) {
        let rule = format!("{} is more than {TERMS_AHEAD} above the present one, {own}", header.term);
        return Err(invalid("header.term", rule));
    }
    Ok(())
}

/// Checks the epoch of a process. `newest` is asked for that of the newest process of its node that is known, where no clock shows this one.
///
/// # Errors
/// INVALID_ARGUMENT naming the field.
pub fn node_epoch(request: &HeartbeatRequest, newest: impl FnOnce() -> Option<u64>) -> Result<(), Status> {
    let epoch = request.node_epoch;
    if epoch <= LATEST_NODE_EPOCH
        || newest().is_some_and(|newest| epoch <= newest.saturating_add(EPOCHS_AHEAD))
    {
        return Ok(());
    }
    Err(invalid(
        "node_epoch",
        format!("{epoch} ms since 1970 are not reached yet; correct the clock of this node"),
    ))
}

/// Checks everything of a request but its header and the epoch of its process.
///
/// # Errors
/// INVALID_ARGUMENT or RESOURCE_EXHAUSTED naming the field.
pub fn body(request: &HeartbeatRequest, node: &NodeKey) -> Result<(), Status> {
    match &request.peer {
        Some(peer) => {
            if peer.id != 0 && peer.id != node.id.0 {
                let rule = format!("{} is not header.member_id, {}", peer.id, node.id);
                return Err(invalid("peer.id", rule));
            }
            address("peer.addr", &peer.addr)?;
        }
        None if !request.region_stats.is_empty() => {
            return Err(invalid("peer", "is missing in a request with region_stats"));
        }
        None => {}
    }
    if node.role != Role::Datanode && !request.region_stats.is_empty() {
        return Err(invalid("region_stats", format!("a {} has none", node.role)));
    }
    if request.region_stats.len() > REGION_STATS {
        return Err(exceeded("region_stats", REGION_STATS, request.region_stats.len()));
    }
    for stat in &request.region_stats {
        text("region_stats.engine", &stat.engine, NAME_BYTES)?;
        if stat.epoch > HIGHEST_EPOCH {
            return Err(invalid("region_stats.epoch", format!("{} was never given", stat.epoch)));
        }
        map("region_stats.extensions", stat.extensions.iter().map(|(key, value)| key.len() + value.len()))?;
    }
    if let Some(info) = &request.info {
        text("info.version", &info.version, NAME_BYTES)?;
        text("info.git_commit", &info.git_commit, NAME_BYTES)?;
        text("info.hostname", &info.hostname, NAME_BYTES)?;
        text("info.zone", &info.zone, NAME_BYTES)?;
        text("info.host", &info.host, NAME_BYTES)?;
        if info.keyspaces.len() > MAP_ENTRIES {
            return Err(exceeded("info.keyspaces", MAP_ENTRIES, info.keyspaces.len()));
        }
        info.keyspaces.iter().try_for_each(|name| text("info.keyspaces", name, NAME_BYTES))?;
    }
    if let Some(lock) = &request.directory_lock {
        text("directory_lock.boot_id", &lock.boot_id, NAME_BYTES)?;
    }
    if let Some(storage) = &request.storage {
        text("storage.id", &storage.id, NAME_BYTES)?;
        text("storage.instance", &storage.instance, NAME_BYTES)?;
    }
    if let Some(set) = &request.region_set {
        region_set(request, set, node)?;
    }
    if request.capabilities.len() > MAP_ENTRIES {
        return Err(exceeded("capabilities", MAP_ENTRIES, request.capabilities.len()));
    }
    map("extensions", request.extensions.iter().map(|(key, value)| key.len() + value.len()))?;
    if let Some(message) = &request.mailbox_message {
        text("mailbox_message.subject", &message.subject, NAME_BYTES)?;
        text("mailbox_message.from", &message.from, NAME_BYTES)?;
        text("mailbox_message.to", &message.to, NAME_BYTES)?;
        if let Some(metasrv_proto::meta::mailbox_message::Payload::Json(json)) = &message.payload {
            text("mailbox_message.json", json, PAYLOAD_BYTES)?;
        }
    }
    Ok(())
}

fn region_set(request: &HeartbeatRequest, set: &RegionSet, node: &NodeKey) -> Result<(), Status> {
    if node.role != Role::Datanode {
        return Err(invalid("region_set", format!("a {} has none", node.role)));
    }
    if request.peer.is_none() || request.mailbox_message.is_some() {
        return Err(invalid("region_set", "belongs into a request with peer and without mailbox_message"));
    }
    if set.closed_region_ids.len() > REGION_STATS {
        return Err(exceeded("region_set.closed_region_ids", REGION_STATS, set.closed_region_ids.len()));
    }
    if set.rcus < 0 || set.wcus < 0 || set.approximate_bytes < 0 {
        return Err(invalid("region_set", "a sum is negative"));
    }
    if request.region_stats.iter().any(|stat| stat.epoch == 0) {
        return Err(invalid("region_stats.epoch", "is 0, and a region_set knows of epochs"));
    }
    Ok(())
}

/// What the first message of a stream fixed, and what must not change after it.
#[derive(Clone, Copy, Debug)]
pub struct StreamIdentity {
    /// Cluster and role; the id as the node sent it.
    pub sent: NodeKey,
    /// The process, once it has named itself.
    pub process: Option<Incarnation>,
    /// A message came before this one.
    pub begun: bool,
    /// The node's own time at its last request with stats, in milliseconds.
    pub last_duration_ms: u64,
}

impl StreamIdentity {
    /// Checks a later message of the same stream against what was fixed, and takes note of what it adds.
    ///
    /// # Errors
    /// INVALID_ARGUMENT naming the field that changed.
    pub fn follow(
        &mut self,
        request: &HeartbeatRequest,
        node: &NodeKey,
        assigned: &NodeKey,
    ) -> Result<(), Status> {
        if node != &self.sent && node != assigned {
            let field = if node.role != self.sent.role {
                "header.role"
            } else if node.cluster != self.sent.cluster {
                "header.cluster_id"
            } else {
                "header.member_id"
            };
            return Err(invalid(field, format!("names {node}, but this stream began as {}", self.sent)));
        }
        // A bare handshake, or a reply to an instruction, need not name the process.
        let names_process = request.node_epoch != 0
            || (request.peer.is_some()
                && request.mailbox_message.is_none()
                && (self.begun || !request.region_stats.is_empty()));
        self.begun = true;
        if names_process {
            let process = Incarnation { epoch: request.node_epoch, nonce: request.incarnation_nonce };
            match self.process {
                Some(before) if before != process => {
                    let rule =
                        format!("{} is not the one this stream began with, {}", process.epoch, before.epoch);
                    return Err(invalid("node_epoch", rule));
                }
                _ => self.process = Some(process),
            }
        }
        if request.mailbox_message.is_none() && request.peer.is_some() {
            if request.duration_since_epoch < self.last_duration_ms {
                let rule = format!(
                    "{} ms is earlier than the request before it, {} ms: the node's time runs backwards",
                    request.duration_since_epoch, self.last_duration_ms
                );
                return Err(invalid("duration_since_epoch", rule));
            }
            self.last_duration_ms = request.duration_since_epoch;
        }
        Ok(())
    }
}

/// An id that must be there.
///
/// # Errors
/// INVALID_ARGUMENT.
pub fn member_id(node: &NodeKey) -> Result<(), Status> {
    if node.id.0 == 0 {
        Err(invalid(
            "header.member_id",
            format!("a {} needs one: start it with --node-id 1 or higher", node.role),
        ))
    } else {
        Ok(())
    }
}

/// A frontend brought an id that metasrv never gave.
pub fn foreign_frontend_id(node: &NodeKey) -> Status {
    invalid(
        "header.member_id",
        format!("{} was not given by metasrv; send 0 and take the one in the response", node.id),
    )
}

#[cfg(test)]
#[path = "limits_tests.rs"]
mod tests;
