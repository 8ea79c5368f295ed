//! The part of `metactl node show` that prints a node's records in the metadata store.

use metasrv_proto::admin::{NodeLeaseRecord, NodeStat, ReadNodeRecordsResponse, StatsRecord};
use metasrv_proto::meta::RegionRole;
use metasrv_report::table::{Column, Row, Visibility};
use metasrv_report::text::{Timestamp, cell, non_empty};
use serde::Serialize;

use crate::cli::Format;
use crate::output::{render_pairs, render_table};

/// Number of regions whose stats a table lists, unless it is wide.
const MAX_LISTED_REGIONS: usize = 20;

/// A node's records in the metadata store: its keys, its lease record and its last batch of stats.
#[derive(Serialize)]
pub struct StoredNode {
    /// The node's keys that exist.
    keys: Vec<StoredKey>,
    /// The record under `lease/`. Null if there is none, or if it cannot be decoded.
    lease: Option<StoredLease>,
    /// The record under `stats/`: the batch that the leader has last drained. Null if there is none, or if it cannot be
    /// decoded.
    stats: Option<StoredStats>,
}

/// One key in the metadata store.
#[derive(Serialize)]
struct StoredKey {
    /// The whole key.
    key: String,
    /// The store's revision at which the key was last written.
    mod_revision: i64,
    /// Size of the value, in bytes.
    value_bytes: u64,
    /// The reason why a lease record or a batch of stats cannot be decoded. Otherwise null.
    error: Option<String>,
}

/// A node's lease record.
#[derive(Serialize)]
struct StoredLease {
    /// Term of the leader that wrote the record.
    term: u64,
    /// Address of the node's own service.
    addr: String,
    /// Time of the node's last heartbeat before the record was written.
    last_activity: Timestamp,
    /// Start time of the node's process, in milliseconds since 1970.
    node_epoch: u64,
    /// The node's version. Empty if not reported.
    version: String,
    /// The node's host name. Empty if not reported.
    hostname: String,
    /// The node's zone. Empty if not reported.
    zone: String,
    /// The node's machine label. Empty if not reported.
    host: String,
    /// The node's capacity relative to others. 0 if not reported.
    weight: u32,
    /// Maximum number of regions on the node. 0 means no limit.
    max_regions: u32,
    /// The keyspaces that the node serves. Empty means all.
    keyspaces: Vec<String>,
    /// Whether a leader has connected to the port of the node's present process.
    port_answers: bool,
    /// Whether a leader has ever connected to the port of any process of the node.
    port_was_reached: bool,
    /// Whether the node's port expects TLS.
    port_has_tls: bool,
    /// The durable state of up to 1,000 of the node's regions.
    served: Vec<ServedState>,
    /// Up to 64 of the node's regions that are quarantined.
    quarantined: Vec<QuarantineState>,
}

/// The newest state that a region is known to have in its storage.
#[derive(Serialize)]
struct ServedState {
    /// Id of the region.
    region_id: u64,
    /// The epoch under which the state was reported.
    epoch: u64,
    /// The storage's position in the region's writes.
    position: u64,
}

/// The stored quarantine of a region.
#[derive(Serialize)]
struct QuarantineState {
    /// Id of the region.
    region_id: u64,
    /// The epoch of the region's route.
    epoch: u64,
    /// The step of the back-off, from 1.
    level: u32,
    /// Number of processes that died while they opened the region.
    crashes: u32,
}

/// A stored batch of a datanode's stats.
#[derive(Serialize)]
struct StoredStats {
    /// Term of the leader that wrote the batch.
    term: u64,
    /// Start time of the process that reported the stats, in milliseconds since 1970.
    node_epoch: u64,
    /// The stats of each heartbeat, oldest first.
    heartbeats: Vec<HeartbeatStats>,
}

/// The stats of one heartbeat.
#[derive(Serialize)]
struct HeartbeatStats {
    /// Time at which the leader handled the heartbeat.
    at: Timestamp,
    /// Number of regions that were open on the datanode.
    region_count: u64,
    /// Read units since the previous heartbeat.
    rcus: i64,
    /// Write units since the previous heartbeat.
    wcus: i64,
    /// Size of all regions, in bytes.
    approximate_bytes: i64,
    /// The regions whose own stats were kept from this heartbeat.
    regions: Vec<RegionStats>,
    /// Number of regions that are missing from `regions`.
    regions_omitted: u64,
}

/// The stats of one region in one heartbeat.
#[derive(Clone, Serialize)]
struct RegionStats {
    /// Id of the region.
    region_id: u64,
    /// The epoch under which the region was open. 0 for a node of GreptimeDB.
    epoch: u64,
    /// The region's `RegionRole` in the protocol, such as `Leader`.
    role: String,
    /// Name of the region's storage engine.
    engine: String,
    /// The region's read units.
    rcus: i64,
    /// The region's write units.
    wcus: i64,
    /// Size of the region, in bytes.
    approximate_bytes: i64,
}

/// Declares a column that shows a field.
macro_rules! column {
    ($title:literal, $field:ident) => {
        Column { title: $title, visibility: Visibility::Always, cell: |row, _| row.$field.to_string() }
    };
}

impl Row for StoredKey {
    const COLUMNS: &'static [Column<StoredKey>] = &[
        column!("KEY", key),
        column!("REVISION", mod_revision),
        column!("BYTES", value_bytes),
        Column {
            title: "ERROR",
            visibility: Visibility::IfSet,
            cell: |row, _| row.error.clone().unwrap_or_default(),
        },
    ];
}

impl Row for HeartbeatStats {
    const COLUMNS: &'static [Column<HeartbeatStats>] = &[
        Column { title: "AT", visibility: Visibility::Always, cell: |row, _| row.at.format_exact() },
        column!("REGIONS", region_count),
        column!("READS", rcus),
        column!("WRITES", wcus),
        column!("BYTES", approximate_bytes),
    ];
}

impl Row for RegionStats {
    const COLUMNS: &'static [Column<RegionStats>] = &[
        column!("REGION", region_id),
        column!("EPOCH", epoch),
        column!("ROLE", role),
        Column { title: "ENGINE", visibility: Visibility::Always, cell: |row, _| cell(&row.engine) },
        column!("READS", rcus),
        column!("WRITES", wcus),
        column!("BYTES", approximate_bytes),
    ];
}

impl From<ReadNodeRecordsResponse> for StoredNode {
    fn from(read: ReadNodeRecordsResponse) -> StoredNode {
        let keys = read.keys.into_iter().map(|it| StoredKey {
            key: it.key,
            mod_revision: it.mod_revision,
            value_bytes: it.value_bytes,
            error: non_empty(it.error),
        });
        StoredNode {
            keys: keys.collect(),
            lease: read.lease.map(Into::into),
            stats: read.stats.map(Into::into),
        }
    }
}

impl From<NodeLeaseRecord> for StoredLease {
    fn from(record: NodeLeaseRecord) -> StoredLease {
        let served = record.served.iter();
        let served =
            served.map(|it| ServedState { region_id: it.region_id, epoch: it.epoch, position: it.position });
        let quarantined = record.quarantined.iter().map(|it| QuarantineState {
            region_id: it.region_id,
            epoch: it.epoch,
            level: it.level,
            crashes: it.crashes,
        });
        StoredLease {
            served: served.collect(),
            quarantined: quarantined.collect(),
            term: record.term,
            addr: record.addr,
            last_activity: Timestamp(record.last_activity_ms),
            node_epoch: record.node_epoch,
            version: record.version,
            hostname: record.hostname,
            zone: record.zone,
            host: record.host,
            weight: record.weight,
            max_regions: record.max_regions,
            keyspaces: record.keyspaces,
            port_answers: record.port_answers,
            port_was_reached: record.port_was_reached,
            port_has_tls: record.port_has_tls,
        }
    }
}

impl From<StatsRecord> for StoredStats {
    fn from(record: StatsRecord) -> StoredStats {
        let heartbeats = record.stats.into_iter().map(Into::into).collect();
        StoredStats { term: record.term, node_epoch: record.node_epoch, heartbeats }
    }
}

impl From<NodeStat> for HeartbeatStats {
    fn from(stat: NodeStat) -> HeartbeatStats {
        let name = |role: u32| Some(RegionRole::try_from(i32::try_from(role).ok()?).ok()?.as_str_name());
        let regions = stat.regions.into_iter().map(|it| RegionStats {
            region_id: it.region_id,
            epoch: it.epoch,
            role: name(it.role).map_or_else(|| it.role.to_string(), str::to_owned),
            engine: it.engine,
            rcus: it.rcus,
            wcus: it.wcus,
            approximate_bytes: it.approximate_bytes,
        });
        HeartbeatStats {
            at: Timestamp(stat.timestamp_ms),
            region_count: stat.region_count,
            rcus: stat.rcus,
            wcus: stat.wcus,
            approximate_bytes: stat.approximate_bytes,
            regions: regions.collect(),
            regions_omitted: stat.regions_omitted,
        }
    }
}

impl StoredNode {
    /// Renders the keys, the lease record and the stats, each after an empty line.
    pub fn render(&self, format: Format, now_ms: u64) -> String {
        if self.keys.is_empty() {
            return "\nStored keys: none yet\n".to_owned();
        }
        let mut page = format!("\nStored keys:\n{}", render_table(&self.keys, format, now_ms));
        page.extend(self.lease.as_ref().map(StoredLease::render));
        page.extend(self.stats.as_ref().map(|stats| stats.render(format, now_ms)));
        page
    }
}

impl StoredLease {
    fn render(&self) -> String {
        let count = |count: usize| if count == 0 { String::new() } else { count.to_string() };
        let port = [
            (self.port_answers, "answers"),
            (self.port_was_reached, "was reached"),
            (self.port_has_tls, "TLS"),
        ];
        let mut lines = vec![
            ("ADDR", cell(&self.addr)),
            ("LAST ACTIVITY", self.last_activity.format_exact()),
            ("NODE EPOCH", self.node_epoch.to_string()),
        ];
        let optional = [
            ("VERSION", self.version.clone()),
            ("HOSTNAME", self.hostname.clone()),
            ("ZONE", self.zone.clone()),
            ("HOST", self.host.clone()),
            ("WEIGHT", count(self.weight as usize)),
            ("MAX REGIONS", count(self.max_regions as usize)),
            ("KEYSPACES", self.keyspaces.join(", ")),
            ("PORT", port.iter().filter(|it| it.0).map(|it| it.1).collect::<Vec<_>>().join(", ")),
            ("SERVED STATES", count(self.served.len())),
            ("QUARANTINED", count(self.quarantined.len())),
        ];
        lines.extend(
            optional.iter().filter(|(_, text)| !text.is_empty()).map(|(title, text)| (*title, cell(text))),
        );
        format!("\nLease record, written in term {}:\n{}", self.term, render_pairs(&lines))
    }
}

impl StoredStats {
    fn render(&self, format: Format, now_ms: u64) -> String {
        let heartbeats = render_table(&self.heartbeats, format, now_ms);
        let mut page = format!("\nLast batch of stats, written in term {}:\n{heartbeats}", self.term);
        let mut regions: Vec<RegionStats> =
            self.heartbeats.iter().flat_map(|it| it.regions.clone()).collect();
        let count = regions.len();
        regions.sort_by_key(|region| region.region_id);
        regions.truncate(if format == Format::Wide { count } else { MAX_LISTED_REGIONS });
        if count > 0 {
            page.push_str(&format!("\nRegions in that batch:\n{}", render_table(&regions, format, now_ms)));
        }
        if count > regions.len() {
            page.push_str(&format!("and {} more, which `-o wide` lists\n", count - regions.len()));
        }
        page
    }
}
