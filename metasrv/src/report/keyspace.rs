//! Keyspaces, their ranges, and what sharding by load advises.

use metasrv_proto::admin::{Advice, Keyspace, Region, Route};
use serde::Serialize;

use super::table::{Column, Row, Shown};
use super::text::{Moment, cell, count, unless_zero, yes_or_no};
use crate::schema::keyspace::auto_name;
use crate::words::hexadecimal;

/// A keyspace. The order of the fields is the order in JSON.
#[derive(Serialize)]
pub struct KeyspaceRow {
    name: String,
    /// `hash`, `range`.
    kind: &'static str,
    regions: u64,
    /// False: it is being created or dropped.
    complete: bool,
    created_at: Moment,
    reason: String,
    /// `on`, `advise`, `off`. Null, like the others: the replica does not know of it.
    auto: Option<&'static str>,
    weight: Option<u32>,
    /// 0: regions of any size stay whole.
    max_bytes: Option<u64>,
    /// Empty: any.
    zones: Vec<String>,
}

impl Row for KeyspaceRow {
    const NONE: &'static str = "no keyspaces";
    const COLUMNS: &'static [Column<KeyspaceRow>] = &[
        Column { title: "NAME", shown: Shown::Always, cell: |row, _| cell(&row.name) },
        Column { title: "KIND", shown: Shown::Always, cell: |row, _| row.kind.to_owned() },
        Column { title: "REGIONS", shown: Shown::Always, cell: |row, _| row.regions.to_string() },
        Column { title: "COMPLETE", shown: Shown::Always, cell: |row, _| yes_or_no(Some(row.complete)) },
        Column { title: "AUTO", shown: Shown::Always, cell: |row, _| row.auto.unwrap_or("-").to_owned() },
        Column { title: "WEIGHT", shown: Shown::Wide, cell: |row, _| count(row.weight.map(u64::from)) },
        Column { title: "MAX BYTES", shown: Shown::Wide, cell: |row, _| count(row.max_bytes) },
        Column { title: "ZONES", shown: Shown::Wide, cell: |row, _| cell(&row.zones.join(",")) },
        Column { title: "CREATED", shown: Shown::Always, cell: |row, now| row.created_at.age(now) },
        Column { title: "REASON", shown: Shown::Wide, cell: |row, _| cell(&row.reason) },
    ];
}

impl From<Keyspace> for KeyspaceRow {
    fn from(keyspace: Keyspace) -> KeyspaceRow {
        KeyspaceRow {
            name: keyspace.name,
            kind: if keyspace.hashed { "hash" } else { "range" },
            regions: keyspace.regions,
            complete: !keyspace.incomplete,
            created_at: Moment(keyspace.created_at_ms),
            reason: keyspace.reason,
            auto: keyspace.settings.as_ref().map(|settings| auto_name(settings.auto())),
            weight: keyspace.settings.as_ref().map(|settings| settings.weight),
            max_bytes: keyspace.settings.as_ref().map(|settings| settings.max_bytes),
            zones: keyspace.settings.unwrap_or_default().zones,
        }
    }
}

/// The keys of a region, and where it is.
#[derive(Serialize)]
pub struct RangeRow {
    /// Null: there is no limit below.
    start: Option<String>,
    /// The first key that belongs to the next region. Null: there is no limit above.
    end: Option<String>,
    region_id: u64,
    node_id: u64,
    node_addr: String,
    epoch: u64,
    /// Reads and writes a second. Null, like the size: no leader has said it.
    load: Option<u64>,
    bytes: Option<u64>,
}

impl Row for RangeRow {
    const COLUMNS: &'static [Column<RangeRow>] = &[
        Column { title: "FROM", shown: Shown::Always, cell: |row, _| limit(row.start.as_deref()) },
        Column { title: "TO", shown: Shown::Always, cell: |row, _| limit(row.end.as_deref()) },
        Column { title: "REGION", shown: Shown::Always, cell: |row, _| row.region_id.to_string() },
        Column { title: "NODE", shown: Shown::Always, cell: |row, _| row.node_id.to_string() },
        Column { title: "NODE ADDR", shown: Shown::Always, cell: |row, _| cell(&row.node_addr) },
        Column { title: "EPOCH", shown: Shown::Always, cell: |row, _| row.epoch.to_string() },
        Column { title: "LOAD", shown: Shown::Always, cell: |row, _| count(row.load) },
        Column { title: "BYTES", shown: Shown::Always, cell: |row, _| count(row.bytes) },
    ];
}

impl RangeRow {
    /// With the load that stands in this list of regions, which is in the order of their ids.
    pub fn loaded(route: Route, regions: &[Region]) -> RangeRow {
        let at = regions.binary_search_by_key(&route.region_id, |region| region.region_id).ok();
        let (load, bytes) =
            at.and_then(|at| regions.get(at)).map(|region| (region.load, region.bytes)).unwrap_or_default();
        RangeRow { load, bytes, ..RangeRow::from(route) }
    }
}

impl From<Route> for RangeRow {
    fn from(route: Route) -> RangeRow {
        let range = route.range.unwrap_or_default();
        // A hash is no text, also where its bytes happen to be letters.
        let write = if range.hashed { hexadecimal } else { written };
        let known = |key: Vec<u8>| (!key.is_empty()).then(|| write(&key));
        RangeRow {
            start: known(range.start),
            end: known(range.end),
            region_id: route.region_id,
            node_id: route.node_id,
            node_addr: route.node_addr,
            epoch: route.epoch,
            load: None,
            bytes: None,
        }
    }
}

/// A step that sharding takes or would take, a region that it leaves alone, or why it stands still.
#[derive(Serialize)]
pub struct AdviceRow {
    keyspace: String,
    /// `stands_still`, `split`, `move`, `merge`, `left_alone`.
    action: String,
    region_id: Option<u64>,
    /// `merge`: the region that ends.
    merged_region_id: Option<u64>,
    /// `move`: where the region goes.
    to_node_id: Option<u64>,
    /// Reads and writes a second, by the weight of the keyspace.
    load: Option<u64>,
    /// The leader takes this step by itself.
    taken: bool,
    why: String,
}

impl Row for AdviceRow {
    const COLUMNS: &'static [Column<AdviceRow>] = &[
        Column { title: "KEYSPACE", shown: Shown::Always, cell: |row, _| cell(&row.keyspace) },
        Column { title: "ACTION", shown: Shown::Always, cell: |row, _| cell(&row.action.replace('_', " ")) },
        Column { title: "REGION", shown: Shown::Always, cell: |row, _| count(row.region_id) },
        Column { title: "MERGED", shown: Shown::Wide, cell: |row, _| count(row.merged_region_id) },
        Column { title: "TO", shown: Shown::Always, cell: |row, _| count(row.to_node_id) },
        Column { title: "LOAD", shown: Shown::Always, cell: |row, _| count(row.load) },
        Column { title: "TAKEN", shown: Shown::Always, cell: |row, _| yes_or_no(Some(row.taken)) },
        Column { title: "WHY", shown: Shown::Always, cell: |row, _| cell(&row.why) },
    ];
}

impl From<Advice> for AdviceRow {
    fn from(advice: Advice) -> AdviceRow {
        AdviceRow {
            keyspace: advice.keyspace,
            action: advice.action,
            region_id: unless_zero(advice.region_id),
            merged_region_id: unless_zero(advice.merged_region_id),
            to_node_id: unless_zero(advice.to_node),
            load: unless_zero(advice.load),
            taken: advice.is_taken,
            why: advice.why,
        }
    }
}

fn limit(key: Option<&str>) -> String {
    key.map_or_else(|| "-".to_owned(), cell)
}

/// A key as it may be typed again.
pub fn written(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if key.iter().all(u8::is_ascii_graphic) && !text.starts_with("0x") => text.to_owned(),
        _ => hexadecimal(key),
    }
}
