//! Generates the table of `docs/reference/keys.md`, and checks its source against the keys that are built.

use std::collections::BTreeSet;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId, Term};
use metasrv_core::procedure::ProcedureId;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::layout::LAYOUT;

use super::{check_generated, table, top};

#[test]
fn the_keys_page_matches_the_code() {
    let rows = LAYOUT.iter().map(|kind| {
        [format!("`{}`", kind.pattern), format!("`{}`", kind.record), kind.description.to_owned()]
    });
    check_generated("docs/reference/keys.md", "keys", &table(["key", "record", "meaning"], rows));
}

#[test]
fn every_documented_record_exists() {
    let schema = std::fs::read_to_string(top().join("proto/proto/metasrv/v1/record.proto")).unwrap();
    for kind in LAYOUT {
        assert!(
            schema.contains(&format!("message {} {{", kind.record)),
            "record.proto has no {}",
            kind.record
        );
    }
}

/// Builds one key of each kind, with 0 for every number, and compares these keys with the patterns.
#[test]
fn every_key_is_documented() {
    let keys = Keys::new("");
    let node = NodeKey::datanode(ClusterId(0), NodeId(0));
    let built = BTreeSet::from([
        keys.installation(),
        format!("{}/LEASE", keys.election()),
        keys.embedded_fence(),
        keys.term_current(),
        keys.term_record(Term(0)),
        keys.term_spare(Term(0)),
        keys.node(&node),
        keys.lease(&node),
        keys.stats(&node),
        keys.region(RegionId(0)),
        keys.placement(RegionId(0)),
        keys.region_sequence(),
        keys.node_settings(&node),
        keys.failover_settings(),
        keys.balance_settings(),
        keys.fencing(),
        keys.storage("s"),
        keys.procedure(ProcedureId(0)),
        keys.timeline_entry(0),
        keys.restore_mark(),
        keys.recovery(),
        keys.keyspace("NAME"),
    ]);
    let zero = format!("{:020}", 0);
    let fill_in = |pattern: &str| {
        let key = format!("/v1/{}", pattern.replace("ROLE", "datanode").replace("STORAGE", "73"));
        ["TERM", "CLUSTER", "ID", "REGION"].into_iter().fold(key, |key, number| key.replace(number, &zero))
    };
    let documented: BTreeSet<String> = LAYOUT.iter().map(|kind| fill_in(kind.pattern)).collect();
    assert_eq!(built, documented);
}
