//! Checks that migrations and drains finish despite faults, and that a region never has two writers.
//!
//! The tests run leaders with their control loops on a memory store, in virtual time. Simulated datanodes
//! execute instructions and send heartbeats. Each heartbeat checks its grants against the store ([`shared`]).

pub(crate) mod datanode;
mod drains;
mod faults;
mod leaders;
mod migrations;
mod shared;
mod store;
mod undone;
mod world;

use std::time::Duration;

use metasrv_core::id::{ClusterId, Incarnation, NodeId, NodeKey, RegionId};
use metasrv_store::schema::keys::Keys;

use metasrv_leader::ControlError;

/// The region that the tests migrate away from datanode 1.
const REGION: RegionId = RegionId(101);

/// The epoch of every route at the start of a test.
const INITIAL_EPOCH: u64 = 3;

fn keys() -> Keys {
    Keys::new("/test")
}

fn node(id: u64) -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(id))
}

fn process(id: u64) -> Incarnation {
    Incarnation { epoch: 7, nonce: id }
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn assert_refused(result: Result<(), ControlError>, why: &str) {
    match result {
        Err(ControlError::Refused(words)) => assert!(words.contains(why), "{words:?} does not say {why:?}"),
        other => panic!("{other:?} is no refusal"),
    }
}
