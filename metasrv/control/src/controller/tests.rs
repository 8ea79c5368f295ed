//! Tests of a leader together with its control loop, on a memory store in virtual time.

mod brake;
mod certificate;
mod fleet;
mod history;

use std::sync::Arc;

use metasrv_core::grant::Reported;
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_leader::testing::*;
use metasrv_leader::*;
use metasrv_store::schema::record::{decode, encode};
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Store};
use tokio::task::JoinSet;

use super::ActiveLeader;

async fn lead(store: &Arc<MemoryStore>) -> (Arc<ActiveLeader>, JoinSet<()>) {
    let candidate = candidate(store);
    let now = candidate.clock.now();
    crate::lead(win(store, candidate).await.unwrap_or_else(|error| panic!("{error}")), now)
}

#[tokio::test(start_paused = true)]
async fn an_id_is_given_once_also_where_the_counter_was_meddled_with() {
    let store = Arc::new(MemoryStore::default());
    let pushers = metasrv_leader::mailbox::Pushers::default();
    let (leader, _tasks) = lead(&store).await;
    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    let (sender, _responses) = flume::bounded(1);
    let _registered = pushers.register(node(1), process(7), sender);
    drop(leader.reports().on_heartbeat(&node(1), Some(process(7)), "h:1", None, leader.clock().now(), 1));
    let wanted = new_regions(3);
    let create = async || leader.routes().create_regions(&pushers, &wanted).await;
    let ids = |created: std::collections::BTreeMap<NodeKey, Vec<Reported>>| {
        created.into_values().flatten().map(|region| region.region.0).collect::<Vec<_>>()
    };
    assert_eq!(ids(create().await.unwrap()), [1, 2, 3]);
    let counter = metasrv_proto::admin::CounterRecord { value: 1 };
    write(&store, Change::Put { key: keys().region_sequence(), value: encode(&counter) }).await;
    assert_eq!(ids(create().await.unwrap()), [4, 5, 6], "never back");
}
