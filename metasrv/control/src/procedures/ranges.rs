//! The preconditions and helpers that splits and merges share.
//!
//! | refused if | because |
//! | --- | --- |
//! | a procedure or failover has claimed the region | each would decide from state that the other is about to change |
//! | the region is not writable | its own take-over may be unfinished |
//! | a region that was split off it fails to take its keys over | that split could not be undone any more |
//! | its datanode does not check the keys of writes | the datanode would keep accepting keys of another region |
//! | its datanode declines | the take-over would fail, for example on a full disk |
//! | two regions to merge are on different datanodes | one of them must be migrated first |
//!
//! A merge at the key of a failing split undoes that split, and vice versa; [`super::undo`] has the
//! conditions. `ranges.rs` in `metasrv-leader` explains the stored changes and why they are safe.

use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::keyspace::check_bound;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CheckTakeOver, RegionPart, instruction};
use metasrv_proto::key_text::format_bound;

use crate::context::{Context, storage_calls, view};
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{ControlError, Leader, RangeRegion};

/// Time limit for a datanode to decline a split or merge. The SDK replies within 2 s.
const CHECK_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Checks that the key range of a region may change now.
pub fn check_ready(cx: &Context, piece: &RangeRegion, now: BootTime) -> Result<(), ControlError> {
    let RangeRegion { node, region, epoch, .. } = piece;
    view::unclaimed_route(cx, *region)?;
    if let Some(taker) = cx.take_overs.failing_taker(&cx.leader, *region) {
        return Err(ControlError::Refused(format!(
            "the range of region {region} cannot change until its last split is finished or undone: \
             region {taker} cannot take its keys over. Run `metactl why region {taker}` for the cause"
        )));
    }
    let Some(entry) = cx.leader.nodes().get(node) else {
        return Err(ControlError::NotFound(cx.leader.nodes().datanode_not_found(node)));
    };
    if !cx.leader.nodes().is_writable(&entry, *region, now) {
        let why = format!("region {region} is not writable. Run `metactl why region {region}` for the cause");
        return Err(ControlError::Refused(why));
    }
    if !entry.process.abilities().supports_ranges {
        return Err(ControlError::Refused(format!(
            "the range of region {region} cannot change, because {node:#} does not check the keys of \
             writes (RegionServer::takes_ranges)"
        )));
    }
    if epoch.next().next() <= epoch.next() {
        return Err(ControlError::Refused(format!(
            "the range of region {region} cannot change, because its epoch has reached the maximum"
        )));
    }
    Ok(())
}

/// Lets the datanode decline moving the keys of `source` to a new region, or to `merged_into`.
///
/// Only an explicit refusal is an error. Without a reply the change is still safe, because a failed take-over
/// loses no write.
pub async fn check_take_over(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    source: &RangeRegion,
    merged_into: Option<RegionId>,
) -> Result<(), ControlError> {
    let RangeRegion { node, region, epoch, range } = source;
    if !leader.nodes().get(node).is_some_and(|entry| entry.process.abilities().checks_take_overs) {
        return Ok(());
    }
    let check = CheckTakeOver {
        region_id: merged_into.map_or(0, |taker| taker.0),
        part: Some(RegionPart { region_id: region.0, epoch: epoch.next().0, range: Some(range.clone()) }),
        merge: merged_into.is_some(),
    };
    let action = Some(instruction::Action::CheckTakeOver(check));
    let outcomes =
        storage_calls::call(leader, mailbox, node, ("check_take_over", CHECK_TIMEOUT), action).await;
    match outcomes.unwrap_or_default().into_iter().find(|outcome| !outcome.error.is_empty()) {
        Some(declined) => {
            let change = if merged_into.is_some() { "merge" } else { "split" };
            Err(ControlError::Refused(format!(
                "{node:#} declines to {change} region {region}: {}",
                declined.error
            )))
        }
        None => Ok(()),
    }
}

/// Instructs the datanode to open the regions under their new epoch. The regions accept no writes until it
/// has.
pub fn notify_node(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    piece: &RangeRegion,
    regions: &[RegionId],
    epoch: Epoch,
) {
    let opened: Vec<Reported> = regions.iter().map(|region| Reported { region: *region, epoch }).collect();
    leader.opener().send_open_instruction(mailbox, &piece.node, &opened);
}

pub fn check_split_key(at: &[u8], piece: &RangeRegion) -> Result<(), ControlError> {
    let invalid = |why: String| ControlError::Invalid { field: "at", why };
    check_bound(at, piece.range.hashed).map_err(|unfit| invalid(unfit.to_string()))?;
    if at == piece.range.start {
        return Err(ControlError::Refused(format!(
            "region {} already begins at {}",
            piece.region,
            format_bound(at, piece.range.hashed)
        )));
    }
    if !piece.range.has(at) {
        return Err(invalid(format!("the key is no longer in region {}", piece.region)));
    }
    Ok(())
}
