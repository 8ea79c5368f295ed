//! I13, second part: the cluster recovers within a time limit after all faults have ended.
//!
//! `run.rs` polls [`missing`] until all of these hold, for at most `Settings::calm`:
//!
//! - A leader has begun its term.
//! - The operator has cancelled its drains, and withdrawn its cordons and restart announcements.
//! - Every region is writable on the datanode and under the epoch in its route.
//! - A client has written every key since the faults ended.
//! - The leader reports no inconsistency in the store, no running procedure and no unwritable region.
//!
//! The conditions must still hold at the end of the run.

use std::sync::atomic::Ordering;

use super::routes;
use crate::pairs::KEYS;
use crate::world::World;

/// Returns a description of the first unmet condition, or `None` if the cluster has recovered.
pub fn missing(world: &World) -> Option<String> {
    let Some((leader, term)) = world.leader() else { return Some("nobody stands in the queue".to_owned()) };
    if term == 0 {
        return Some(format!("{leader} has won and does not lead yet"));
    }
    if !world.desk.settled.load(Ordering::Relaxed) {
        return Some("the operator could not take back its orders".to_owned());
    }
    if let Some(what) = region_without_writer(world) {
        return Some(what);
    }
    let written_at = world.desk.written_at.lock();
    let is_old = |key: &&u8| written_at.get(key).is_none_or(|at| *at < world.healed_at);
    if let Some(key) = KEYS.iter().find(is_old) {
        return Some(format!("no client has written to key {} since", char::from(*key)));
    }
    drop(written_at);
    let check = world.desk.check.lock().clone();
    let Some(check) = check else { return Some("the operator has no answer yet".to_owned()) };
    if !check.findings.is_empty() {
        return Some(format!("the store does not fit together: {}", check.findings.join("; ")));
    }
    if check.procedures > 0 {
        return Some(format!("{} procedures are at work", check.procedures));
    }
    if !check.not_writable.is_empty() {
        return Some(format!("the leader says that regions {:?} are not writable", check.not_writable));
    }
    None
}

/// Describes the first region that is not writable on the datanode and under the epoch in its route.
pub fn region_without_writer(world: &World) -> Option<String> {
    let (region, route) = routes(world).into_iter().find(|(region, route)| {
        !world.processes.iter().any(|it| it.node == route.node_id && it.writes(*region) == Some(route.epoch))
    })?;
    Some(format!("region {region} is not writable on node {} under epoch {}", route.node_id, route.epoch))
}
