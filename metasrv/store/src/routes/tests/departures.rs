//! Checks that a standby's tables follow the live datanodes, while datanodes with new ids keep replacing each other.

use proptest::prelude::*;

use super::super::addresses::KEPT_DEPARTED;
use super::super::cursor::NextMessage;
use super::super::table::RouteTableState;
use super::reader::{Reader, SimulatedStore, keys};
use crate::mirror::state::MirroredState;

/// Number of datanodes that live at once. Each has four regions.
const LIVE: u64 = 5;

/// Starts datanode `node`, gives it the regions of the oldest one, and removes that one.
fn replace(store: &mut SimulatedStore, node: u64) {
    store.address(node, &format!("n{node}:1"));
    store.zone(node, &format!("zone {node}"));
    for region in (1..=4).map(|at| node % LIVE * 4 + at) {
        store.migrate(region, node);
        store.route(region, node, node, "");
        store.migrated(region);
    }
    node.checked_sub(LIVE).into_iter().for_each(|oldest| store.remove(oldest));
}

#[test]
fn a_standby_is_as_small_after_30_000_replacements_as_after_1_000() {
    for relists in [false, true] {
        let (mut store, mut table) = (SimulatedStore::new(), RouteTableState::default());
        table.install(&keys(), &store.page());
        let mut mirror = MirroredState::from_records(&keys(), store.revision, &store.page().records);
        let (mut reader, mut early) = (Reader::default(), [0; 5]);
        let mut cursor = reader.connect(&table);
        for node in 1..=30_000 {
            replace(&mut store, node);
            mirror.apply(&keys(), store.after(mirror.revision)).unwrap();
            match relists {
                true => drop(table.install(&keys(), &store.page())),
                false => store.deliver_to(&mut table),
            }
            store.log.clear();
            reader.drain(&table, &mut cursor);
            let changes = usize::try_from(table.ring.head() - table.ring.first()).unwrap();
            let sizes = [
                table.addresses.slots(),
                changes,
                mirror.region_index.slots(),
                mirror.leases.len(),
                mirror.nodes(),
            ];
            for (early, size) in early.iter_mut().zip(sizes) {
                *early = if node <= 1_000 { size.max(*early) } else { *early };
                assert!(size <= *early, "{sizes:?} after {node} datanodes, relists: {relists}");
            }
        }
        assert_eq!((&reader.routes, reader.snapshots), (&store.expected_routes(), 1));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Checks that a client never receives a route with another datanode's address, however far it lags. It needs a
    /// new snapshot only if it has missed the departures of many datanodes.
    #[test]
    fn a_lagging_client_gets_no_reused_number(lags in proptest::collection::vec(1..3 * KEPT_DEPARTED, 1..6)) {
        let (mut store, mut table) = (SimulatedStore::new(), RouteTableState::default());
        // These two have no records, so only a route or a migration keeps their numbers.
        store.route(100, 1_000_000, 1_000_000, "");
        store.migrate(100, 2_000_000);
        table.install(&keys(), &store.page());
        let (mut reader, mut nodes) = (Reader::default(), 1..);
        let mut cursor = reader.connect(&table);
        reader.drain(&table, &mut cursor);
        for lag in lags {
            for node in nodes.by_ref().take(lag) {
                replace(&mut store, node);
                store.deliver_to(&mut table);
            }
            let snapshots = reader.snapshots;
            while let NextMessage::Message(message) = table.advance(&mut cursor) {
                for route in message.changed.iter().filter(|route| route.region_id != 100) {
                    prop_assert_eq!((route.node_id, &route.node_addr), (route.epoch, &format!("n{}:1", route.epoch)));
                }
                reader.take(&message);
            }
            prop_assert_eq!(&reader.routes, &store.expected_routes());
            prop_assert!(lag >= KEPT_DEPARTED || reader.snapshots == snapshots);
            let kept = table.route_of(metasrv_core::id::RegionId(100)).unwrap();
            prop_assert_eq!((kept.node_id, kept.followers[0].node_id), (1_000_000, 2_000_000));
        }
    }
}
