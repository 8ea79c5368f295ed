//! A keyspace as others are told of it.

use metasrv_proto::admin::{AutoSharding, Keyspace, KeyspaceRecord, KeyspaceSettings, KeyspaceState};

/// What a unit of a keyspace's load counts where nobody says anything else.
pub const USUAL_WEIGHT: u32 = 100;

/// By its record, with so many regions.
pub fn on_wire(name: &str, record: &KeyspaceRecord, regions: usize) -> Keyspace {
    Keyspace {
        name: name.to_owned(),
        id: record.id,
        hashed: record.hashed,
        regions: u64::try_from(regions).unwrap_or(u64::MAX),
        incomplete: record.state() != KeyspaceState::Ready,
        created_at_ms: record.created_at_ms,
        reason: record.reason.clone(),
        settings: Some(settings(record.settings.as_ref())),
    }
}

/// These settings, with the defaults filled in.
pub fn settings(said: Option<&KeyspaceSettings>) -> KeyspaceSettings {
    let said = said.cloned().unwrap_or_default();
    let auto = match said.auto() {
        AutoSharding::Unspecified => AutoSharding::Advise,
        auto => auto,
    };
    let weight = if said.weight == 0 { USUAL_WEIGHT } else { said.weight };
    KeyspaceSettings { auto: auto.into(), weight, ..said }
}

/// As people write it.
pub fn auto_name(auto: AutoSharding) -> &'static str {
    match auto {
        AutoSharding::Unspecified | AutoSharding::Advise => "advise",
        AutoSharding::On => "on",
        AutoSharding::Off => "off",
    }
}
