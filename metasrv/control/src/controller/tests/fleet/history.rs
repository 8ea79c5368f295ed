//! The history shows a datanode's loss before its failover.

use metasrv_proto::admin::EventsRecord;
use metasrv_store::schema::record::decode;
use metasrv_store::store::Store as _;

use super::machine::Spec;
use super::world::{Installation, World, keys, sleep};

/// Law: the loss is the cause of the failover, and has an earlier time. A fleet of 100 or more is counted less often.
#[tokio::test(start_paused = true)]
async fn a_loss_precedes_its_failover() {
    for (nodes, writes_until_refused) in [(3, None), (3, Some(true)), (300, None), (300, Some(true))] {
        let spec = Spec { writes_until_refused, ..Spec::default() };
        let mut world = World::new(Installation::New, vec![spec; nodes]).await;
        world.create(1, "", Some(1)).await.unwrap();
        sleep(10).await;
        world.kill(1);
        sleep(10).await;
        let entries = world.store.list(&keys().timeline()).await.unwrap().records;
        let find = |kind: &str| {
            let found = entries.iter().find_map(|entry| {
                let record = decode::<EventsRecord>(entry).unwrap();
                let event = record.events.into_iter().find(|event| event.kind == kind)?;
                Some((keys().parse_timeline_entry(&entry.key).unwrap(), record.at_ms, event.cause_id))
            });
            found.unwrap_or_else(|| panic!("no {kind} with {nodes} datanodes"))
        };
        let ((loss, lost_at, _), (_, moved_at, cause)) = (find("node_lost"), find("region_failed_over"));
        assert_eq!(cause, loss, "{nodes} datanodes, {writes_until_refused:?}");
        assert!(lost_at < moved_at, "{nodes} datanodes, {writes_until_refused:?}");
    }
}
