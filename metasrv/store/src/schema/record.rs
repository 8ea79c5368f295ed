//! Encodes and decodes stored records: one format version byte, followed by protobuf.
//!
//! | format | used for |
//! | --- | --- |
//! | 1 | all other records |
//! | 2 | routes with a key range, so that a version without range support refuses to lead |
//! | 3 | a fencing record with exempt storages, so that a version without exemptions refuses to lead |

use std::ops::RangeInclusive;

use metasrv_core::guard::{Rule, carried};
use metasrv_core::id::Term;
use metasrv_core::stats::Batch;
use metasrv_core::storage_kind;
use metasrv_proto::admin::{FencingRecord, NodeStat, RouteRecord, StatsRecord, StoredRegionStat};
use prost::Message;

use crate::store::Record;

/// Format byte of most records.
const FORMAT: u8 = 1;

/// Format byte of routes with a key range.
const RANGED_ROUTE_FORMAT: u8 = 2;

/// Format byte with which release 0.1.4 stores a fencing record that lists storages.
const EXEMPTING_FORMAT: u8 = 3;

/// Format byte of a fencing record beside which storages have their own records.
const PER_STORAGE_FORMAT: u8 = 4;

/// Format bytes that a newer version may write, since formats are numbered consecutively. Any other unknown
/// first byte, such as that of plain text, means corruption.
const NEWER_FORMATS: RangeInclusive<u8> = 2..=8;

/// Size limit of a stats record. Above it, per-region stats are omitted, starting with the oldest heartbeat.
const MAX_STATS_BYTES: usize = 512 * 1024;

/// A decoded record and its mod revision.
#[derive(Clone, PartialEq, Debug)]
pub struct Versioned<T> {
    /// The decoded record.
    pub value: T,
    /// Mod revision of the record in the store.
    pub revision: i64,
}

/// Error for a stored record that cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot decode the record {key:?}: {why}")]
pub struct RecordError {
    /// Key of the record.
    pub key: String,
    /// The reason why decoding failed.
    pub why: String,
    /// Whether a newer version wrote the record. If so, the record is valid, and this version must not make
    /// decisions without it. Otherwise the record is corrupt.
    pub is_newer: bool,
}

/// Encodes a record for the store. Routes and the fencing record have their own functions.
pub fn encode<M: Message>(message: &M) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(message.encoded_len().saturating_add(1));
    bytes.push(FORMAT);
    bytes.extend(message.encode_to_vec());
    bytes
}

/// Encodes a route for the store, in format 2 if it has a key range.
pub fn encode_route(route: &RouteRecord) -> Vec<u8> {
    let mut bytes = encode(route);
    if let Some(format) =
        bytes.first_mut().filter(|_| carried(Rule::OlderVersionsDoNotLead, route.range.is_some(), || false))
    {
        *format = RANGED_ROUTE_FORMAT;
    }
    bytes
}

/// Decodes a stored route of either format.
///
/// # Errors
/// [`RecordError`] if the record is corrupt or has a newer format.
pub fn decode_route(stored: &Record) -> Result<RouteRecord, RecordError> {
    decode_as(stored, &[FORMAT, RANGED_ROUTE_FORMAT])
}

/// Encodes the fencing record for the store, in the format with which release 0.1.4 refuses to lead.
pub fn encode_fencing(fencing: &FencingRecord) -> Vec<u8> {
    let format = if storage_kind::bars_older_leaders() { PER_STORAGE_FORMAT } else { FORMAT };
    [vec![format], fencing.encode_to_vec()].concat()
}

/// Decodes a stored fencing record of any format.
///
/// # Errors
/// [`RecordError`] if the record is corrupt or has a newer format.
pub fn decode_fencing(stored: &Record) -> Result<FencingRecord, RecordError> {
    decode_as(stored, &[FORMAT, EXEMPTING_FORMAT, PER_STORAGE_FORMAT])
}

/// Decodes a stored record. Routes and the fencing record have their own functions.
///
/// # Errors
/// [`RecordError`] if the record is corrupt or has a newer format.
pub fn decode<M: Message + Default>(stored: &Record) -> Result<M, RecordError> {
    decode_as(stored, &[FORMAT])
}

fn decode_as<M: Message + Default>(stored: &Record, known: &[u8]) -> Result<M, RecordError> {
    let format = stored.value.first().copied();
    let is_newer = format.is_some_and(|format| NEWER_FORMATS.contains(&format));
    let error = |why: String| RecordError { key: stored.key.clone(), why, is_newer };
    match stored.value.split_first() {
        None => Err(error("the value is empty".to_owned())),
        Some((format, message)) if known.contains(format) => {
            M::decode(message).map_err(|garbage| error(garbage.to_string()))
        }
        Some((format, _)) => {
            Err(error(format!("the value has format {format}, which this version does not support")))
        }
    }
}

/// Encodes a batch of node stats. Omits per-region stats, oldest first, to stay within the size limit.
pub fn encode_stats(batch: &Batch, term: Term) -> Vec<u8> {
    let mut record = StatsRecord {
        node_epoch: batch.node_epoch,
        term: term.0,
        stats: batch
            .stats
            .iter()
            .map(|stat| NodeStat {
                timestamp_ms: stat.timestamp_ms,
                region_count: u64::try_from(stat.region_count()).unwrap_or(u64::MAX),
                rcus: stat.rcus,
                wcus: stat.wcus,
                approximate_bytes: stat.approximate_bytes,
                regions: stat
                    .regions
                    .iter()
                    .map(|region| StoredRegionStat {
                        region_id: region.region.0,
                        rcus: region.rcus,
                        wcus: region.wcus,
                        approximate_bytes: region.approximate_bytes,
                        engine: region.engine.clone(),
                        epoch: region.epoch.0,
                        role: region.role,
                    })
                    .collect(),
                regions_omitted: u64::try_from(stat.omitted).unwrap_or(u64::MAX),
            })
            .collect(),
    };
    let mut size = record.encoded_len();
    for stat in &mut record.stats {
        if size <= MAX_STATS_BYTES {
            break;
        }
        let before = stat.encoded_len();
        stat.regions_omitted = stat.region_count;
        stat.regions.clear();
        size = size.saturating_sub(before).saturating_add(stat.encoded_len());
    }
    encode(&record)
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{
        CandidateRecord, CounterRecord, InstallationRecord, KeyRange, NodeLeaseRecord, NodeRecord,
        SpareRecord, TermRecord,
    };
    use proptest::prelude::*;

    use super::*;

    fn stored(value: Vec<u8>) -> Record {
        Record { key: "/m/v1/x".to_owned(), value, create_revision: 1, mod_revision: 1 }
    }

    #[test]
    fn records_are_read_back_as_they_were_written() {
        let route = RouteRecord {
            cluster_id: 1,
            node_id: 2,
            epoch: 3,
            term: 4,
            created_at_ms: 5,
            reason: "x".to_owned(),
            group: "g".to_owned(),
            ..RouteRecord::default()
        };
        assert_eq!(decode::<RouteRecord>(&stored(encode(&route))), Ok(route));
    }

    /// Checks that a version without range support sees a route with a range as too new, and that other
    /// routes keep their encoding.
    #[test]
    fn a_route_with_a_range_is_of_a_newer_format() {
        let plain = RouteRecord { node_id: 2, epoch: 3, ..RouteRecord::default() };
        assert_eq!(encode_route(&plain), encode(&plain));
        let range = KeyRange { keyspace_id: 7, start: b"a".to_vec(), end: Vec::new(), hashed: false };
        let ranged = RouteRecord { range: Some(range), ..plain };
        let bytes = stored(encode_route(&ranged));
        assert_eq!(decode_route(&bytes), Ok(ranged));
        assert!(decode::<RouteRecord>(&bytes).unwrap_err().is_newer);
    }

    #[test]
    fn a_newer_format_and_nothing_at_all_are_errors_that_name_the_key() {
        let newer = decode::<CounterRecord>(&stored(vec![2, 8, 1])).unwrap_err();
        assert!(newer.to_string().contains("/m/v1/x") && newer.why.contains("format 2") && newer.is_newer);
        assert!(!decode::<CounterRecord>(&stored(b"7".to_vec())).unwrap_err().is_newer, "a text is garbage");
        assert!(decode::<CounterRecord>(&stored(vec![])).is_err());
    }

    #[test]
    fn stats_beyond_the_limit_lose_the_regions_of_the_oldest_heartbeats() {
        let region = metasrv_core::stats::RegionStat { engine: "e".repeat(100), ..Default::default() };
        let stat =
            metasrv_core::stats::NodeStat { regions: vec![region; 3_000], rcus: 7, ..Default::default() };
        let bytes = encode_stats(&Batch { node_epoch: 1, stats: vec![stat; 3] }, Term(2));
        assert!(bytes.len() <= MAX_STATS_BYTES + 1);
        let record: StatsRecord = decode(&stored(bytes)).unwrap();
        assert_eq!(record.stats.len(), 3);
        assert_eq!(record.stats[0].regions_omitted, 3_000);
        assert_eq!(record.stats[0].rcus, 7, "the sums stay");
        assert_eq!(record.stats[2].regions.len(), 3_000, "the newest keeps its regions");
    }

    #[test]
    fn a_route_with_keys_is_too_new_for_who_knows_the_first_format() {
        let ranged = RouteRecord { range: Some(Default::default()), ..RouteRecord::default() };
        let record = stored(encode_route(&ranged));
        assert!(decode::<RouteRecord>(&record).unwrap_err().is_newer);
        assert_eq!(decode_route(&record).unwrap(), ranged);
        assert!(decode::<RouteRecord>(&stored(encode_route(&RouteRecord::default()))).is_ok());
    }

    proptest! {
        /// Checks that decoding arbitrary bytes never panics.
        #[test]
        fn garbage_is_an_error_and_no_panic(value in proptest::collection::vec(any::<u8>(), 0..200), format in 0_u8..3) {
            for value in [value.clone(), [vec![format], value].concat()] {
                let record = stored(value);
                let _ = decode::<CandidateRecord>(&record);
                let _ = decode::<CounterRecord>(&record);
                let _ = decode::<InstallationRecord>(&record);
                let _ = decode::<NodeLeaseRecord>(&record);
                let _ = decode::<NodeRecord>(&record);
                let _ = decode_route(&record);
                let _ = decode::<SpareRecord>(&record);
                let _ = decode::<StatsRecord>(&record);
                let _ = decode::<TermRecord>(&record);
            }
        }
    }

    #[test]
    fn each_format_of_the_fencing_record_opens_and_the_last_bars_older_leaders() {
        let plain = FencingRecord { term: 2, ..FencingRecord::default() };
        assert_eq!(decode_fencing(&stored(vec![1, 0x20, 2])), Ok(plain.clone()));
        let exempting = FencingRecord { exempt_storages: vec!["a".to_owned()], ..plain.clone() };
        assert_eq!(decode_fencing(&stored(vec![3, 0x20, 2, 0x2a, 1, b'a'])), Ok(exempting));
        let (replaced, record) =
            (FencingRecord { is_replaced: true, ..plain }, stored(vec![4, 0x20, 2, 0x30, 1]));
        assert_eq!(encode_fencing(&replaced), record.value);
        assert_eq!(decode_fencing(&record), Ok(replaced));
        assert!(decode_as::<FencingRecord>(&record, &[FORMAT, EXEMPTING_FORMAT]).unwrap_err().is_newer);
    }
}
