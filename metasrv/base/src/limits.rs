//! Limits on requests, and validation of heartbeats. Invalid input changes nothing, and gets an error that
//! names the field.

use std::time::Duration;

use metasrv_core::id::{Incarnation, NodeKey, Role, Term};
use metasrv_core::keyspace::{MAX_KEY_RULE_BYTES, MAX_SIDECAR_ENTRIES};
use metasrv_proto::PROTOCOL_VERSION;
use metasrv_proto::admin::{FollowerSet, RegionSet};
use metasrv_proto::meta::{HeartbeatRequest, RequestHeader};
use tonic::Status;

use crate::wire;

/// Longest time for which an operator can pause failover, or resume it against the brake.
pub const MAX_FAILOVER_PAUSE: Duration = Duration::from_secs(24 * 3_600);

/// Longest restart that an operator can announce for a datanode.
pub const MAX_RESTART_DURATION: Duration = Duration::from_secs(3_600);

/// Maximum size of a heartbeat message, in bytes. Fits a node with 100,000 regions at 100 bytes each, with
/// headroom. Other requests have tonic's default limit of 4 MiB.
pub const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// Maximum size of the reason that an operator gives for a change, in bytes.
pub const MAX_REASON_BYTES: usize = 1_024;
/// Minimum duration of a failover pause, a resumption or an announced restart, in milliseconds. A shorter one
/// would end before the operator has read the response.
pub const MIN_DURATION_MS: u64 = 1_000;
/// Maximum number of regions in one heartbeat.
const MAX_REGION_STATS: usize = 100_000;
/// Maximum size of an address, in bytes.
const MAX_ADDR_BYTES: usize = 256;
/// Maximum size of a name, version, engine or subject, in bytes.
pub(crate) const MAX_NAME_BYTES: usize = 256;
/// Maximum by which a node's term may exceed the leader's, as after a restore from a backup. Allows one
/// leader change per minute for ten weeks.
const MAX_TERMS_AHEAD: u64 = 100_000;
/// Maximum number of entries in a map or list field.
const MAX_MAP_ENTRIES: usize = 64;
/// Highest node epoch that is plausible as a wall-clock time, in milliseconds since the Unix epoch.
const MAX_NODE_EPOCH: u64 = 1 << 48;
/// Maximum by which an implausibly high node epoch may exceed the newest known epoch of its node. A process
/// that is rejected as stale retries with the next epoch, so some headroom is needed. Exhausting the range
/// would take 2^43 processes.
const MAX_EPOCHS_AHEAD: u64 = 1 << 20;
/// Highest region epoch that a datanode may report. Normal operation never reaches it, and a higher epoch
/// would leave little room for increments.
const MAX_REGION_EPOCH: u64 = 1 << 62;
/// Maximum total size of a map's entries, or of a mailbox message's JSON, in bytes.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;

/// Returns an INVALID_ARGUMENT status for a field that breaks `rule`.
fn invalid(field: &str, rule: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{field}: {rule}"))
}

/// Returns a RESOURCE_EXHAUSTED status for a field that exceeds `limit`.
fn exceeded(field: &str, limit: usize, found: usize) -> Status {
    Status::resource_exhausted(format!("{field}: at most {limit} are accepted, this message has {found}"))
}

fn check_length(field: &str, value: &str, limit: usize) -> Result<(), Status> {
    if value.len() > limit { Err(exceeded(&format!("{field} (bytes)"), limit, value.len())) } else { Ok(()) }
}

/// Checks that `value` is `host:port` with a nonzero port.
fn check_address(field: &str, value: &str) -> Result<(), Status> {
    check_length(field, value, MAX_ADDR_BYTES)?;
    let parsed = metasrv_tls::dial::dialed(value).rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && !host.contains(|c: char| c.is_whitespace() || c.is_control() || c == '/' || c == '@')
            && (!host.contains(':') || (host.starts_with('[') && host.ends_with(']')))
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if parsed { Ok(()) } else { Err(invalid(field, format!("{value:?} is not host:port"))) }
}

/// Validates a request header. Returns the header and the node that it identifies.
///
/// # Errors
/// INVALID_ARGUMENT naming the field.
pub fn check_header(header: Option<&RequestHeader>) -> Result<(&RequestHeader, NodeKey), Status> {
    let header = header.ok_or_else(|| invalid("header", "is missing"))?;
    if header.protocol_version != PROTOCOL_VERSION {
        let rule = format!(
            "{} is not supported. This replica supports version {PROTOCOL_VERSION}",
            header.protocol_version
        );
        return Err(invalid("header.protocol_version", rule));
    }
    check_map(
        "header.tracing_context",
        header.tracing_context.iter().map(|(key, value)| key.len() + value.len()),
    )?;
    let node = wire::node_key(header)
        .ok_or_else(|| invalid("header.role", format!("{} is unknown", header.role)))?;
    Ok((header, node))
}

fn check_map(field: &str, sizes: impl ExactSizeIterator<Item = usize>) -> Result<(), Status> {
    if sizes.len() > MAX_MAP_ENTRIES {
        return Err(exceeded(&format!("{field} (entries)"), MAX_MAP_ENTRIES, sizes.len()));
    }
    let bytes = sizes.fold(0_usize, usize::saturating_add);
    if bytes > MAX_PAYLOAD_BYTES {
        Err(exceeded(&format!("{field} (bytes)"), MAX_PAYLOAD_BYTES, bytes))
    } else {
        Ok(())
    }
}

/// Validates the highest term that a sender has seen. A term above `own` is allowed, because the store may
/// have been rolled back. A term far above it is rejected, because adopting it could exhaust the range of
/// terms.
///
/// # Errors
/// INVALID_ARGUMENT naming the field.
pub fn check_term(header: &RequestHeader, own: Term) -> Result<(), Status> {
    if header.term > own.0.saturating_add(MAX_TERMS_AHEAD) {
        let rule = format!("{} is more than {MAX_TERMS_AHEAD} above the current term, {own}", header.term);
        return Err(invalid("header.term", rule));
    }
    Ok(())
}

/// Validates the node epoch of a process. `newest` returns the newest known epoch of the node, and is called
/// only if the request's epoch is not a plausible wall-clock time.
///
/// # Errors
/// INVALID_ARGUMENT naming the field.
pub fn check_node_epoch(
    request: &HeartbeatRequest,
    newest: impl FnOnce() -> Option<u64>,
) -> Result<(), Status> {
    let epoch = request.node_epoch;
    if epoch <= MAX_NODE_EPOCH
        || newest().is_some_and(|newest| epoch <= newest.saturating_add(MAX_EPOCHS_AHEAD))
    {
        return Ok(());
    }
    Err(invalid("node_epoch", format!("{epoch} ms since 1970 is in the future. Correct this node's clock")))
}

/// Validates all fields of a heartbeat request, except its header and node epoch.
///
/// # Errors
/// INVALID_ARGUMENT or RESOURCE_EXHAUSTED naming the field.
pub fn check_body(request: &HeartbeatRequest, node: &NodeKey) -> Result<(), Status> {
    match &request.peer {
        Some(peer) => {
            if peer.id != 0 && peer.id != node.id.0 {
                let rule = format!("{} is not header.member_id, {}", peer.id, node.id);
                return Err(invalid("peer.id", rule));
            }
            check_address("peer.addr", &peer.addr)?;
        }
        None if !request.region_stats.is_empty() => {
            return Err(invalid("peer", "is missing in a request with region_stats"));
        }
        None => {}
    }
    if node.role != Role::Datanode && !request.region_stats.is_empty() {
        return Err(invalid("region_stats", format!("must be absent for a {}", node.role)));
    }
    if request.region_stats.len() > MAX_REGION_STATS {
        return Err(exceeded("region_stats", MAX_REGION_STATS, request.region_stats.len()));
    }
    for stat in &request.region_stats {
        check_length("region_stats.engine", &stat.engine, MAX_NAME_BYTES)?;
        if stat.epoch > MAX_REGION_EPOCH {
            return Err(invalid(
                "region_stats.epoch",
                format!("{} is not an epoch that metasrv has issued", stat.epoch),
            ));
        }
        check_map(
            "region_stats.extensions",
            stat.extensions.iter().map(|(key, value)| key.len() + value.len()),
        )?;
    }
    if let Some(info) = &request.info {
        check_length("info.version", &info.version, MAX_NAME_BYTES)?;
        check_length("info.git_commit", &info.git_commit, MAX_NAME_BYTES)?;
        check_length("info.hostname", &info.hostname, MAX_NAME_BYTES)?;
        check_length("info.zone", &info.zone, MAX_NAME_BYTES)?;
        check_length("info.host", &info.host, MAX_NAME_BYTES)?;
        if info.keyspaces.len() > MAX_MAP_ENTRIES {
            return Err(exceeded("info.keyspaces", MAX_MAP_ENTRIES, info.keyspaces.len()));
        }
        info.keyspaces.iter().try_for_each(|name| check_length("info.keyspaces", name, MAX_NAME_BYTES))?;
    }
    if let Some(health) = &request.write_health {
        let flags = health.key_rules.as_ref().map_or(&[][..], |rules| &rules.flags);
        for (field, found) in [
            ("write_health.key_rules", flags.len()),
            ("write_health.remembered_region_ids", health.remembered_region_ids.len()),
        ] {
            if found > MAX_SIDECAR_ENTRIES {
                return Err(exceeded(field, MAX_SIDECAR_ENTRIES, found));
            }
        }
        flags.iter().try_for_each(|flag| check_length("write_health.key_rules", flag, MAX_KEY_RULE_BYTES))?;
    }
    if let Some(lock) = &request.directory_lock {
        check_length("directory_lock.boot_id", &lock.boot_id, MAX_NAME_BYTES)?;
    }
    if let Some(storage) = &request.storage {
        check_storage(storage)?;
    }
    let lapsed = request.lease_report.as_ref().map_or(0, |report| report.lapsed_region_ids.len());
    if lapsed > MAX_REGION_STATS {
        return Err(exceeded("lease_report.lapsed_region_ids", MAX_REGION_STATS, lapsed));
    }
    check_length("dead_addresses", &request.dead_addresses, MAX_LOCATION_BYTES)?;
    if request.served.len() > MAX_SERVED_REGIONS {
        return Err(exceeded("served", MAX_SERVED_REGIONS, request.served.len()));
    }
    if let Some(set) = &request.region_set {
        check_region_set(request, set, node)?;
    }
    if let Some(set) = &request.follower_set {
        check_follower_set(set, node)?;
    }
    if request.capabilities.len() > MAX_MAP_ENTRIES {
        return Err(exceeded("capabilities", MAX_MAP_ENTRIES, request.capabilities.len()));
    }
    check_map("extensions", request.extensions.iter().map(|(key, value)| key.len() + value.len()))?;
    if let Some(message) = &request.mailbox_message {
        check_length("mailbox_message.subject", &message.subject, MAX_NAME_BYTES)?;
        check_length("mailbox_message.from", &message.from, MAX_NAME_BYTES)?;
        check_length("mailbox_message.to", &message.to, MAX_NAME_BYTES)?;
        if let Some(metasrv_proto::meta::mailbox_message::Payload::Json(json)) = &message.payload {
            check_length("mailbox_message.json", json, MAX_PAYLOAD_BYTES)?;
        }
    }
    Ok(())
}

fn check_follower_set(set: &FollowerSet, node: &NodeKey) -> Result<(), Status> {
    if node.role != Role::Datanode {
        return Err(invalid("follower_set", format!("must be absent for a {}", node.role)));
    }
    let entries = set.followers.len().max(set.closed_region_ids.len());
    if entries > MAX_REGION_STATS {
        return Err(exceeded("follower_set", MAX_REGION_STATS, entries));
    }
    Ok(())
}

fn check_region_set(request: &HeartbeatRequest, set: &RegionSet, node: &NodeKey) -> Result<(), Status> {
    if node.role != Role::Datanode {
        return Err(invalid("region_set", format!("must be absent for a {}", node.role)));
    }
    if request.peer.is_none() || request.mailbox_message.is_some() {
        return Err(invalid(
            "region_set",
            "is allowed only in a request that has peer and no mailbox_message",
        ));
    }
    if set.closed_region_ids.len() > MAX_REGION_STATS {
        return Err(exceeded("region_set.closed_region_ids", MAX_REGION_STATS, set.closed_region_ids.len()));
    }
    if set.rcus < 0 || set.wcus < 0 || set.approximate_bytes < 0 {
        return Err(invalid("region_set", "a sum is negative"));
    }
    if request.region_stats.iter().any(|stat| stat.epoch == 0) {
        return Err(invalid("region_stats.epoch", "must not be 0 in a request with region_set"));
    }
    Ok(())
}

/// The identity that the first messages of a heartbeat stream establish, and that later messages must not
/// change.
#[derive(Clone, Copy, Debug)]
pub struct StreamIdentity {
    /// The cluster, role and id that the node sent in its first message.
    pub sent: NodeKey,
    /// The node's process, once a message has identified it.
    pub process: Option<Incarnation>,
    /// Whether the stream has already carried a message.
    pub begun: bool,
    /// The `duration_since_epoch` of the last heartbeat, in milliseconds of the node's own clock.
    pub last_duration_ms: u64,
}

impl StreamIdentity {
    /// Checks that a message matches the stream's identity, and records the process and time that it reports.
    ///
    /// # Errors
    /// INVALID_ARGUMENT naming the field that changed.
    pub fn check_message(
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
        // A bare handshake, or a reply to an instruction, need not identify the process.
        let names_process = request.node_epoch != 0
            || (request.peer.is_some()
                && request.mailbox_message.is_none()
                && (self.begun || !request.region_stats.is_empty()));
        self.begun = true;
        if names_process {
            let process = Incarnation { epoch: request.node_epoch, nonce: request.incarnation_nonce };
            match self.process {
                Some(before) if before != process => {
                    let rule = format!(
                        "{} differs from the value at the start of this stream, {}",
                        process.epoch, before.epoch
                    );
                    return Err(invalid("node_epoch", rule));
                }
                _ => self.process = Some(process),
            }
        }
        if request.mailbox_message.is_none() && request.peer.is_some() {
            if request.duration_since_epoch < self.last_duration_ms {
                let rule = format!(
                    "{} ms is earlier than the previous request, {} ms. The node's clock ran backwards",
                    request.duration_since_epoch, self.last_duration_ms
                );
                return Err(invalid("duration_since_epoch", rule));
            }
            self.last_duration_ms = request.duration_since_epoch;
        }
        Ok(())
    }
}

/// Checks that a node has a nonzero id.
///
/// # Errors
/// INVALID_ARGUMENT if the id is 0.
pub fn check_member_id(node: &NodeKey) -> Result<(), Status> {
    if node.id.0 == 0 {
        Err(invalid(
            "header.member_id",
            format!("a {} needs an id. Start it with --node-id 1 or higher", node.role),
        ))
    } else {
        Ok(())
    }
}

/// Returns the error for a frontend that sent an id that metasrv never assigned.
pub fn foreign_frontend_id(node: &NodeKey) -> Status {
    invalid(
        "header.member_id",
        format!("{} was not assigned by metasrv. Send 0, and use the id in the response", node.id),
    )
}

/// Maximum number of regions whose durable state one heartbeat reports.
const MAX_SERVED_REGIONS: usize = 1_000;

/// Maximum length of a storage's location, in bytes.
const MAX_LOCATION_BYTES: usize = 1_024;

/// Checks the lengths in a datanode's description of its storage.
///
/// # Errors
/// The status names the field that is too long.
pub fn check_storage(storage: &metasrv_proto::admin::RegionStorage) -> Result<(), Status> {
    check_length("storage.id", &storage.id, MAX_NAME_BYTES)?;
    check_length("storage.instance", &storage.instance, MAX_NAME_BYTES)?;
    check_length("storage.copy_of", &storage.copy_of, MAX_NAME_BYTES)?;
    check_length("storage.location", &storage.location, MAX_LOCATION_BYTES)
}

#[cfg(test)]
mod tests;
