//! Converts stored keyspace records to their API form.

use metasrv_proto::admin::{AutoSharding, Keyspace, KeyspaceRecord, KeyspaceSettings, KeyspaceState};

/// Load weight of a keyspace whose settings specify none.
pub const DEFAULT_WEIGHT: u32 = 100;

/// Returns the API form of a keyspace record. `regions` is the keyspace's current region count.
pub fn keyspace_to_proto(name: &str, record: &KeyspaceRecord, regions: usize) -> Keyspace {
    Keyspace {
        name: name.to_owned(),
        id: record.id,
        hashed: record.hashed,
        regions: u64::try_from(regions).unwrap_or(u64::MAX),
        incomplete: record.state() != KeyspaceState::Ready,
        created_at_ms: record.created_at_ms,
        reason: record.reason.clone(),
        settings: Some(settings_with_defaults(record.settings.as_ref())),
    }
}

/// Returns the keyspace settings with defaults filled in for unset fields.
pub fn settings_with_defaults(said: Option<&KeyspaceSettings>) -> KeyspaceSettings {
    let said = said.cloned().unwrap_or_default();
    let auto = match said.auto() {
        AutoSharding::Unspecified => AutoSharding::Advise,
        auto => auto,
    };
    let weight = if said.weight == 0 { DEFAULT_WEIGHT } else { said.weight };
    KeyspaceSettings { auto: auto.into(), weight, ..said }
}
