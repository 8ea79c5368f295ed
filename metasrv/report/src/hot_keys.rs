//! The rows for the busiest regions, and the sentence that names the hottest key.

use metasrv_proto::admin::HotRegion;
use metasrv_proto::key_text::format_key;
use metasrv_settings::shell::quote;
use serde::Serialize;

use super::region::KeyBounds;
use super::table::{Column, Row, Visibility};
use super::text::{cell, format_count, non_empty};

/// Number of characters of a hot key that a table cell shows.
const MAX_CELL_KEY_CHARS: usize = 40;

/// One of the busiest regions. JSON fields appear in this order.
#[derive(Serialize)]
pub struct HotRegionRow {
    /// Id of the region.
    region_id: u64,
    /// The namespace of `node_id`, usually 0. The two fields together identify the region's datanode.
    cluster_id: u64,
    /// Id of the datanode that holds the region.
    node_id: u64,
    #[serde(flatten)]
    bounds: KeyBounds,
    /// The region's reads per second. Null if unknown.
    reads_per_second: Option<u64>,
    /// The region's writes per second. Null if unknown.
    writes_per_second: Option<u64>,
    /// The region's most requested key. Null if no key gets a large share of the requests, or if the datanode
    /// has reported none. A sidecar's key from a header or a query is `sha256:` and its digest.
    hot_key: Option<String>,
    /// The share of the region's reads and writes that go to `hot_key`. Null if `hot_key` is null.
    hot_key_percent: Option<u32>,
    /// Whether `hot_key` is only the beginning of a longer key.
    hot_key_truncated: bool,
}

impl Row for HotRegionRow {
    const EMPTY_MESSAGE: &'static str = "no region has reads or writes";
    const COLUMNS: &'static [Column<HotRegionRow>] = &[
        Column { title: "REGION", visibility: Visibility::Always, cell: |row, _| row.region_id.to_string() },
        Column {
            title: "KEYSPACE",
            visibility: Visibility::IfSet,
            cell: |row, _| row.bounds.keyspace_cell(),
        },
        Column { title: "NODE", visibility: Visibility::Always, cell: |row, _| row.node_id.to_string() },
        Column {
            title: "READS/S",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.reads_per_second),
        },
        Column {
            title: "WRITES/S",
            visibility: Visibility::Always,
            cell: |row, _| format_count(row.writes_per_second),
        },
        Column {
            title: "SHARE",
            visibility: Visibility::IfSet,
            cell: |row, _| row.hot_key_percent.map(|percent| format!("{percent} %")).unwrap_or_default(),
        },
        Column { title: "HOT KEY", visibility: Visibility::IfSet, cell: |row, _| row.key_cell() },
        Column { title: "FROM", visibility: Visibility::WideIfSet, cell: |row, _| row.bounds.start_cell() },
        Column { title: "TO", visibility: Visibility::WideIfSet, cell: |row, _| row.bounds.end_cell() },
    ];
}

impl HotRegionRow {
    /// Returns the hot key for a table. A shortened key ends with `…`.
    fn key_cell(&self) -> String {
        let Some(key) = &self.hot_key else { return String::new() };
        let shown: String = key.chars().take(MAX_CELL_KEY_CHARS).collect();
        match self.hot_key_truncated || shown.len() < key.len() {
            true => format!("{shown}…"),
            false if key.is_empty() => quote(key),
            false => shown,
        }
    }
}

impl From<HotRegion> for HotRegionRow {
    fn from(hot: HotRegion) -> HotRegionRow {
        let region = hot.region.unwrap_or_default();
        HotRegionRow {
            region_id: region.region_id,
            cluster_id: region.cluster_id,
            node_id: region.node_id,
            bounds: KeyBounds::from_region(&region),
            reads_per_second: region.reads_per_second,
            writes_per_second: region.writes_per_second,
            hot_key: hot.hot_key.as_ref().map(|sampled| format_key(&sampled.key)),
            hot_key_percent: hot.hot_key.as_ref().map(|sampled| sampled.percent),
            hot_key_truncated: hot.hot_key.is_some_and(|sampled| sampled.truncated),
        }
    }
}

/// A key that gets many of its region's requests. JSON fields appear in this order.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct HotKey {
    /// The key, as text or as `0x` and hexadecimal digits. A sidecar's key from a header or a query is `sha256:` and its
    /// digest.
    pub key: String,
    /// Whether `key` is only the beginning of a longer key.
    pub truncated: bool,
    /// Name of the key's keyspace. Null while the keyspace is being created or dropped.
    pub keyspace: Option<String>,
    /// Id of the key's region.
    pub region_id: u64,
    /// The namespace of `node_id`, usually 0. The two fields together identify the region's datanode.
    pub cluster_id: u64,
    /// Id of the region's datanode.
    pub node_id: u64,
    /// The share of the region's reads and writes that go to this key.
    pub percent: u32,
    /// An estimate of the key's reads and writes per second.
    pub requests_per_second: u64,
}

impl HotKey {
    /// Returns a sentence that names the key, its location and its load.
    pub fn describe(&self) -> String {
        let HotKey { region_id, node_id, percent, requests_per_second, .. } = self;
        let subject = if self.truncated { "A long key that starts with" } else { "Key" };
        let keyspace = self.keyspace.as_ref().map(|name| format!(" of keyspace {}", cell(name)));
        let requests = metasrv_base::format::format_count(requests_per_second, "request");
        format!(
            "{subject} {}{} gets about {requests}/s, {percent} % of the load of region {region_id} on datanode {node_id}.",
            quote(&self.key),
            keyspace.unwrap_or_default(),
        )
    }
}

/// Returns the key with the most requests, which need not be in the busiest region.
pub fn hottest_key(regions: &[HotRegion]) -> Option<HotKey> {
    let keys = regions.iter().filter_map(|hot| {
        let (region, sampled) = (hot.region.as_ref()?, hot.hot_key.as_ref()?);
        let load = region.reads_per_second?.saturating_add(region.writes_per_second?);
        Some(HotKey {
            key: format_key(&sampled.key),
            truncated: sampled.truncated,
            keyspace: non_empty(hot.keyspace.clone()),
            region_id: region.region_id,
            cluster_id: region.cluster_id,
            node_id: region.node_id,
            percent: sampled.percent,
            requests_per_second: load.saturating_mul(sampled.percent.into()).div_ceil(100),
        })
    });
    keys.rev().max_by_key(|key| key.requests_per_second)
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{KeyRange, Region, SampledKey};

    use super::*;

    fn hot(region_id: u64, reads: u64, key: &[u8], percent: u32) -> HotRegion {
        let region = Region {
            region_id,
            node_id: 2,
            group: "orders".to_owned(),
            range: Some(KeyRange { end: b"n".to_vec(), ..KeyRange::default() }),
            reads_per_second: Some(reads),
            writes_per_second: Some(0),
            ..Region::default()
        };
        let hot_key = Some(SampledKey { key: key.to_vec(), percent, truncated: key.len() == 256 });
        HotRegion { region: Some(region), keyspace: "orders".to_owned(), hot_key }
    }

    #[test]
    fn the_hottest_key_need_not_be_in_the_busiest_region() {
        let key = hottest_key(&[hot(6, 1_000, b"a", 20), hot(7, 500, b"los angeles", 90)]).unwrap();
        assert_eq!(
            key.describe(),
            "Key 'los angeles' of keyspace orders gets about 450 requests/s, 90 % of the load of region 7 on datanode 2."
        );
        assert_eq!(hottest_key(&[HotRegion { hot_key: None, ..hot(6, 1_000, b"a", 20) }]), None);
    }

    #[test]
    fn a_truncated_key_is_marked() {
        let long = hot(7, 10, &[b'k'; 256], 100);
        assert!(
            hottest_key(std::slice::from_ref(&long))
                .unwrap()
                .describe()
                .starts_with("A long key that starts with kk")
        );
        assert_eq!(HotRegionRow::from(long).key_cell(), format!("{}…", "k".repeat(40)));
    }
}
