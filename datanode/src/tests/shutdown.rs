//! Tests of graceful shutdown.

use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};

use super::migration::start_leader;
use super::renewal;
use crate::heartbeat::shutdown::NotMoved;
use crate::heartbeat::task::TaskEnd;
use crate::lease::write_guard::NotWritable;
use crate::region_server::RegionServerEvent;

const REGION: RegionId = RegionId(3);

/// Checks that shutdown waits for in-flight writes, and that later opens and grants make no region writable.
/// The fake replica does not support leave requests, which must not delay the shutdown.
#[tokio::test]
async fn all_writes_end_before_the_task_does() {
    let (node, stream, before) = start_leader().await;
    let keeper = node.task.keeper().clone();
    let guard = keeper.write_guard(REGION).unwrap();
    let task = &node.task;
    let stopping = async { task.shutdown(Duration::from_secs(60)).await };
    let writing = async {
        while keeper.write_guard(REGION).is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        keeper.apply_event(RegionServerEvent::Registered(RegionId(9), Epoch(7)));
        keeper.apply_event(RegionServerEvent::Registered(REGION, Epoch(6)));
        stream.respond(renewal(&before, 1)).await;
        assert!(guard.check().is_ok(), "what was begun may be finished");
        drop(guard);
    };
    let (stopped, ()) = tokio::join!(stopping, writing);
    let NotMoved { regions, why } = stopped.unwrap_err();
    assert_eq!(regions, [REGION], "{why}");
    for region in [REGION, RegionId(9)] {
        assert_eq!(keeper.write_guard(region).unwrap_err(), NotWritable::Downgraded(region));
    }
    assert_eq!(node.task.ended().await, TaskEnd::Stopped);
    assert_eq!(node.task.shutdown(Duration::from_secs(60)).await, Ok(()), "it has ended");
}
