//! Commands on the regions of keyspaces: split, merge, advice, and the confirmation of a restore.

use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    AdviseRequest, AdviseResponse, ConfirmRestoreRequest, ConfirmRestoreResponse, KeyRange, MergeRequest,
    MergeResponse, SplitRequest, SplitResponse,
};
use metasrv_proto::key::PackedRange;
use metasrv_proto::key_text::format_bound;

use super::queue::Command;
use crate::context::Context;
use crate::procedures::merge::MergeSpec;
use crate::procedures::ranges::check_split_key;
use crate::procedures::runner::Origin;
use crate::procedures::split::{SplitPoint, SplitSpec};
use crate::procedures::undo::UndoSpec;
use crate::procedures::{Action, Receipt};
use crate::state::ControlState;
use metasrv_leader::{ControlError, Leader, RangeRegion, Reply, SplitOrigin, answer};

/// Splits a region. A split at the key of a failing merge undoes that merge. Replies when the routes are
/// stored.
impl Command for SplitRequest {
    type Response = SplitResponse;

    fn run(self, state: &mut ControlState, reply: Reply<SplitResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let piece = match region_to_split(&cx.leader, &self) {
            Ok(piece) => piece,
            Err(error) => return answer(reply, Err(error)),
        };
        let (SplitRequest { at, reason, .. }, region) = (self, piece.region);
        let is_undo = failing_take_over(cx, &piece).is_some_and(|keys| keys.start == at);
        let action: Box<dyn Action> = if is_undo {
            Box::new(UndoSpec { region, by_operator: true, reason })
        } else {
            let at = if at.is_empty() { SplitPoint::HalfOfLoad } else { SplitPoint::Key(at.clone()) };
            Box::new(SplitSpec { piece, at, origin: SplitOrigin::Operator, reason })
        };
        let respond = move |receipt: Receipt| SplitResponse {
            at: if is_undo { at } else { receipt.key },
            left_region_id: region.0,
            right_region_id: receipt.region.0,
            epoch: receipt.epoch.0,
        };
        let _ = state.procedures.submit(cx, action, Origin::reply(reply, respond), now);
    }
}

/// Merges a region into its left neighbour. A merge at the key of a failing split undoes that split. Replies
/// when the routes are stored.
impl Command for MergeRequest {
    type Response = MergeResponse;

    fn run(self, state: &mut ControlState, reply: Reply<MergeResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let (left, right) = match regions_to_merge(&cx.leader, &self) {
            Ok(pair) => pair,
            Err(error) => return answer(reply, Err(error)),
        };
        let (reason, merged) = (self.reason, right.region);
        let action: Box<dyn Action> = if failing_take_over(cx, &right).is_some_and(|keys| keys == right.range)
        {
            Box::new(UndoSpec { region: merged, by_operator: true, reason })
        } else {
            Box::new(MergeSpec { left, right, reason })
        };
        let respond = move |receipt: Receipt| MergeResponse {
            region_id: receipt.region.0,
            epoch: receipt.epoch.0,
            merged_region_id: merged.0,
        };
        let _ = state.procedures.submit(cx, action, Origin::reply(reply, respond), now);
    }
}

/// Returns what the schedulers do or recommend for keyspaces, and why they do no more.
impl Command for AdviseRequest {
    type Response = AdviseResponse;

    fn run(self, state: &mut ControlState, reply: Reply<AdviseResponse>, now: BootTime) {
        state.schedulers.advise(&state.cx, self, reply, now);
    }
}

/// Releases the regions that a restore holds, and clears its warnings.
impl Command for ConfirmRestoreRequest {
    type Response = ConfirmRestoreResponse;

    fn run(self, state: &mut ControlState, reply: Reply<ConfirmRestoreResponse>, _: BootTime) {
        state.monitors.recovery.confirm(&state.cx, self, reply);
    }
}

fn region_to_split(leader: &Leader, request: &SplitRequest) -> Result<RangeRegion, ControlError> {
    let SplitRequest { keyspace, at, region_id, .. } = request;
    let missing = |what: String| {
        ControlError::NotFound(format!(
            "keyspace {keyspace} has no {what}. Run `metactl keyspace show {keyspace}` to list its regions"
        ))
    };
    if at.is_empty() {
        let found = find_region(leader, keyspace, |region, _| region == RegionId(*region_id))?;
        return found.ok_or_else(|| missing(format!("region {region_id}")));
    }
    let found = find_region(leader, keyspace, |_, range| range.has(at))?;
    let piece =
        found.ok_or_else(|| missing(format!("region for {}", format_bound_of(leader, keyspace, at))))?;
    check_split_key(at, &piece)?;
    Ok(piece)
}

fn regions_to_merge(
    leader: &Leader,
    request: &MergeRequest,
) -> Result<(RangeRegion, RangeRegion), ControlError> {
    let MergeRequest { keyspace, at, .. } = request;
    let is_bound = |_: RegionId, range: &PackedRange| !at.is_empty() && range.start() == at;
    let right = find_region(leader, keyspace, is_bound)?.ok_or_else(|| {
        ControlError::NotFound(format!(
            "no region of keyspace {keyspace} begins at {}. Run `metactl keyspace show {keyspace}` to list the \
             bounds",
            format_bound_of(leader, keyspace, at)
        ))
    })?;
    let left = find_region(leader, keyspace, |_, range| range.end() == at)?.ok_or_else(|| {
        ControlError::Refused(format!(
            "no region of keyspace {keyspace} ends at {}, so its ranges have a gap. Run `metactl fsck`",
            format_bound(at, right.range.hashed)
        ))
    })?;
    Ok((left, right))
}

/// Formats a bound in the notation of the keyspace.
fn format_bound_of(leader: &Leader, keyspace: &str, bound: &[u8]) -> String {
    let any = leader.keyspaces().find_range_region(keyspace, |_, _| true).ok().flatten();
    format_bound(bound, any.is_some_and(|piece| piece.range.hashed))
}

fn find_region(
    leader: &Leader,
    keyspace: &str,
    is_it: impl Fn(RegionId, &PackedRange) -> bool,
) -> Result<Option<RangeRegion>, ControlError> {
    leader
        .keyspaces()
        .find_range_region(keyspace, is_it)
        .map_err(|error| ControlError::NotFound(error.to_string()))
}

/// Returns the keys that a region has failed to take over, if it still owes that take-over.
fn failing_take_over(cx: &Context, piece: &RangeRegion) -> Option<KeyRange> {
    let entry = cx.leader.nodes().get(&piece.node)?;
    let has_failed = entry.regions.failure(piece.region).is_some() || cx.take_overs.has_failed(piece.region);
    let route = entry
        .regions
        .get(&piece.region)
        .filter(|_| has_failed && entry.regions.has_pending_take_over(piece.region))?;
    route.attributes.takes_over.as_ref()?.range.clone()
}
