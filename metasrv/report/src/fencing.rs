//! Describes which storages fence, and which use leases.

use metasrv_base::format::format_count;
use metasrv_proto::admin::{FencingSummary, StorageKind};
use serde::Serialize;

use super::text::cell;

/// The kinds of the storages. The JSON field names are stable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct FencingRow {
    /// Number of storages that fence. Their regions fail over at once, and are written while metasrv is down.
    pub fencing_storages: u64,
    /// Number of storages that use leases. Datanodes without a storage id count as one.
    pub leased_storages: u64,
    /// The storages with the most regions: up to 5 in `status`, and up to 1,000 in `fencing show`.
    pub storages: Vec<StorageRow>,
    /// The same in full sentences.
    pub text: String,
}

/// The kind of one storage.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct StorageRow {
    /// The storage's id. Empty for the datanodes that report none.
    pub id: String,
    /// `fences` or `leases`.
    pub kind: &'static str,
    /// Number of datanodes that have the storage.
    pub datanodes: u64,
    /// Number of regions of those datanodes.
    pub regions: u64,
    /// The reason for the kind.
    pub why: String,
}

impl From<&FencingSummary> for FencingRow {
    fn from(summary: &FencingSummary) -> FencingRow {
        let FencingSummary { fencing_storages, leased_storages, .. } = *summary;
        let mut sentences: Vec<String> = summary.storages.iter().map(describe).collect();
        match (fencing_storages + leased_storages)
            .saturating_sub(sentences.len().try_into().unwrap_or(u64::MAX))
        {
            // Only release 0.1.4 sets the state.
            _ if !summary.state.is_empty() => {
                sentences.push("Unknown until the leader is upgraded.".to_owned())
            }
            0 if sentences.is_empty() => sentences.push("No datanode has reported a storage.".to_owned()),
            0 => {}
            _ => sentences.push(format!(
                "In all, {} of {} fence.",
                fencing_storages,
                format_count(fencing_storages + leased_storages, "storage")
            )),
        }
        let row = |it: &StorageKind| StorageRow {
            id: it.id.clone(),
            kind: if it.fences { "fences" } else { "leases" },
            datanodes: it.datanodes,
            regions: it.regions,
            why: it.why.clone(),
        };
        let storages = summary.storages.iter().map(row).collect();
        FencingRow { fencing_storages, leased_storages, storages, text: sentences.join(" ") }
    }
}

fn describe(storage: &StorageKind) -> String {
    match (cell(&storage.id), storage.fences) {
        _ if storage.id.is_empty() => "Datanodes without a storage id use leases.".to_owned(),
        (id, true) => format!("Storage {id} fences: {}.", cell(&storage.why)),
        (id, false) => format!("Storage {id} uses leases: {}.", cell(&storage.why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listed_storage_has_its_kind_and_the_rest_is_counted() {
        let storage = |id: &str, fences| StorageKind {
            id: id.to_owned(),
            fences,
            why: "x".to_owned(),
            ..Default::default()
        };
        let storages = vec![storage("a", true), storage("b", false)];
        let mut summary =
            FencingSummary { fencing_storages: 1, leased_storages: 1, storages, ..Default::default() };
        assert_eq!(FencingRow::from(&summary).text, "Storage a fences: x. Storage b uses leases: x.");
        summary.fencing_storages = 6;
        assert!(FencingRow::from(&summary).text.ends_with("In all, 6 of 7 storages fence."));
    }
}
