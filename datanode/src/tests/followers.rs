//! Tests of followers in virtual time. A scripted leader sends the instructions over in-memory gRPC, and a
//! recording region server shows the calls that result.

#[cfg(feature = "testing")]
mod cluster;
mod contract;
mod leader;
mod loading;
mod reads;
mod reports;
mod server;
mod transitions;

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::follower::FollowerState;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{self as wire, KeyRange, RegionTarget};
use tokio::time::{Instant, sleep};

use self::leader::Rig;
use self::server::{CopyServer, Script};
use crate::open_mode::{OpenAs, OpenMode};
use crate::{FollowOutcome, NotFollowing, RegionError};

const MILLI: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The region of tests that need only one.
const REGION: RegionId = RegionId(1);

fn target(region_id: u64, epoch: u64) -> RegionTarget {
    RegionTarget { region_id, epoch, ..RegionTarget::default() }
}

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { keyspace_id: 1, start: start.into(), end: end.into(), hashed: false }
}

fn follow(target: RegionTarget) -> Action {
    Action::FollowRegions(wire::FollowRegions { regions: vec![target] })
}

/// Returns the instruction to follow the regions from 1 to `count` under epoch 5.
fn follow_many(count: u64) -> Action {
    Action::FollowRegions(wire::FollowRegions { regions: (1..=count).map(|id| target(id, 5)).collect() })
}

fn open(target: RegionTarget) -> Action {
    Action::OpenRegions(wire::OpenRegions { regions: vec![target] })
}

fn open_candidate(target: RegionTarget) -> Action {
    open(RegionTarget { candidate: true, ..target })
}

fn upgrade(target: RegionTarget) -> Action {
    Action::UpgradeRegions(wire::UpgradeRegions { regions: vec![target] })
}

fn catch_up(target: RegionTarget) -> Action {
    Action::CatchUpRegions(wire::CatchUpRegions { regions: vec![target] })
}

fn close(target: RegionTarget) -> Action {
    Action::CloseRegions(wire::CloseRegions { regions: vec![target] })
}

fn close_follower(target: RegionTarget) -> Action {
    close(RegionTarget { follower: true, ..target })
}
