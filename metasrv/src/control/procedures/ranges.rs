//! Regions of keyspaces are split and merged.
//!
//! | refused | because |
//! | --- | --- |
//! | something is at work on the region, or it is being failed over | each would decide from what the other is about to change |
//! | its datanode does not write to it now | what it has to take over may not be done |
//! | a region that was split off it fails to take its keys over | the split could not be undone any more |
//! | its datanode does not check the keys of writes | it would go on with keys that are another region's |
//! | its datanode declines | the take-over would fail, for example on a full disk |
//! | two regions that are not neighbours on one datanode | one of them is to be migrated first |
//!
//! A merge at the key of a failing split undoes that split, and the other way round. `control/take_overs.rs` says on which storages.
//!
//! What is stored, and why it is safe: `leader/ranges.rs`.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Epoch, RegionId};
use metasrv_core::keyspace::{BOUND_BYTES, HASH_BYTES, check_bound};
use metasrv_core::procedure::{Claim, InFlight, Kind, ProcedureId};
use metasrv_core::sharding::Found;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    CheckTakeOver, FindBound, KeyRange, MergeRequest, MergeResponse, RegionPart, SplitRequest, SplitResponse,
    instruction,
};
use metasrv_proto::key::PackedRange;

use super::{Done, Event, refused};
use crate::actor;
use crate::control::commands::{answer, free_route, not_done};
use crate::control::take_overs::{self, Origin, Undone};
use crate::control::{self, Control, storage_calls};
use crate::leader::{ControlError, Leader, Piece, Reply, SetBy};
use crate::mailbox::HeartbeatMailbox;
use crate::schema::event;
use crate::words::hexadecimal;

/// A datanode has so long to say where a region should be split.
const FIND_BOUND: Duration = Duration::from_secs(2);

/// Time limit for a datanode to decline a split or merge. The SDK answers within 2 s.
const CHECK_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Where a region is to be split, and why.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// The first key of the new region, or how its datanode finds one.
    pub at: At,
    /// Whose wish it is.
    pub by: SetBy,
    /// Why, for people.
    pub reason: String,
}

/// Where a region is to be split.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum At {
    /// At this key.
    Key(Vec<u8>),
    /// Where that halves its load.
    HalfOfLoad,
    /// Where that halves its bytes.
    HalfOfBytes,
}

/// An operator wants a region to be split. Answered when that is stored.
pub fn split(control: &mut Control, request: SplitRequest, reply: Reply<SplitResponse>, now: BootTime) {
    let piece = match to_split(control, &request) {
        Ok(piece) => piece,
        Err(error) => return answer(reply, Err(error)),
    };
    let SplitRequest { at, reason, .. } = request;
    if failing_take_over(control, &piece).is_some_and(|keys| keys.start == at) {
        let left_region_id = piece.region.0;
        let response = move |Undone { source, epoch }| SplitResponse {
            at,
            left_region_id,
            right_region_id: source.0,
            epoch: epoch.0,
        };
        return take_overs::undo(control, piece.region, Origin::Operator, reason, |undone| {
            answer(reply, undone.map(response))
        });
    }
    let at = if at.is_empty() { At::HalfOfLoad } else { At::Key(at) };
    split_piece(control, piece, Cut { at, by: SetBy::Person, reason }, reply, now);
}

/// Splits a region. Answered when that is stored.
pub fn split_piece(
    control: &mut Control,
    piece: Piece,
    cut: Cut,
    reply: Reply<SplitResponse>,
    now: BootTime,
) {
    if let Err(error) = is_ready(control, &piece, now) {
        return answer(reply, Err(error));
    }
    let claims = claim(control, &[&piece]);
    let (leader, mailbox) = (Arc::clone(&control.leader), Arc::clone(&control.mailbox));
    control.work.spawn(actor::inherit(async move {
        let mut found = None;
        let done = split_at(&leader, &mailbox, &piece, cut, &mut found).await;
        let taker = done.as_ref().ok().map(|done| (RegionId(done.right_region_id), Epoch(done.epoch)));
        answer(reply, done);
        let found = found.map(|found| (piece.region, found));
        control::Done::Procedure(Done(Event::Ranged { cluster: piece.node.cluster, claims, found, taker }))
    }));
}

async fn split_at(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    piece: &Piece,
    Cut { at, by, reason }: Cut,
    found: &mut Option<Found>,
) -> Result<SplitResponse, ControlError> {
    leader.has_room_for(1).map_err(|full| refused(full.to_string()))?;
    let at = match at {
        At::Key(at) => at,
        At::HalfOfLoad => find_bound(leader, mailbox, piece, false, found).await?,
        At::HalfOfBytes => find_bound(leader, mailbox, piece, true, found).await?,
    };
    is_within(&at, piece)?;
    let given = Piece { range: KeyRange { start: at.clone(), ..piece.range.clone() }, ..piece.clone() };
    check_take_over(leader, mailbox, &given, None).await?;
    let (child, epoch) = leader.split_region(piece, &at, by, &reason).await.map_err(not_done)?;
    tell(leader, mailbox, piece, &[piece.region, child], epoch);
    Ok(SplitResponse { at, left_region_id: piece.region.0, right_region_id: child.0, epoch: epoch.0 })
}

/// An operator wants the keys of a region to be its left neighbour's. Answered when that is stored.
pub fn merge(control: &mut Control, request: MergeRequest, reply: Reply<MergeResponse>, now: BootTime) {
    match to_merge(control, &request) {
        Ok((_, right)) if failing_take_over(control, &right).is_some_and(|keys| keys == right.range) => {
            let merged_region_id = right.region.0;
            let response = move |Undone { source, epoch }| MergeResponse {
                region_id: source.0,
                epoch: epoch.0,
                merged_region_id,
            };
            let done = move |undone: Result<Undone, ControlError>| answer(reply, undone.map(response));
            take_overs::undo(control, right.region, Origin::Operator, request.reason, done);
        }
        Ok(both) => merge_pieces(control, both, request.reason, reply, now),
        Err(error) => answer(reply, Err(error)),
    }
}

/// Gives the keys of the second region to the first one, its left neighbour. Answered when that is stored.
pub fn merge_pieces(
    control: &mut Control,
    (left, right): (Piece, Piece),
    reason: String,
    reply: Reply<MergeResponse>,
    now: BootTime,
) {
    if let Err(error) = are_ready(control, &left, &right, now) {
        return answer(reply, Err(error));
    }
    let claims = claim(control, &[&left, &right]);
    let (leader, mailbox) = (Arc::clone(&control.leader), Arc::clone(&control.mailbox));
    control.work.spawn(actor::inherit(async move {
        let merged = match check_take_over(&leader, &mailbox, &right, Some(left.region)).await {
            Ok(()) => leader.merge_regions(&left, &right, &reason).await.map_err(not_done),
            Err(declined) => Err(declined),
        };
        let taker = merged.as_ref().ok().map(|epoch| (left.region, *epoch));
        if let Ok(epoch) = merged {
            tell(&leader, &mailbox, &left, &[left.region], epoch);
        }
        let response = |epoch: Epoch| MergeResponse {
            region_id: left.region.0,
            epoch: epoch.0,
            merged_region_id: right.region.0,
        };
        answer(reply, merged.map(response));
        control::Done::Procedure(Done(Event::Ranged {
            cluster: left.node.cluster,
            claims,
            found: None,
            taker,
        }))
    }));
}

/// Returns the keys that a region has failed to take over, if it still owes that take-over.
fn failing_take_over(control: &Control, piece: &Piece) -> Option<KeyRange> {
    let entry = control.leader.nodes().get(&piece.node)?;
    let has_failed = entry.failure(piece.region).is_some() || control.take_overs.has_failed(piece.region);
    let route =
        entry.regions.get(&piece.region).filter(|_| has_failed && entry.owes_take_over(piece.region))?;
    route.about.takes_over.as_ref()?.range.clone()
}

/// Lets the datanode decline that the keys of `given` go to a new region, or to `merged_into`.
///
/// Only an answer declines. Without one the change is still safe: no write is lost if the take-over then fails.
async fn check_take_over(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    given: &Piece,
    merged_into: Option<RegionId>,
) -> Result<(), ControlError> {
    let Piece { node, region, epoch, range } = given;
    if !leader.nodes().get(node).is_some_and(|entry| entry.checks_take_overs) {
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
            Err(refused(format!("{node} declines to {change} region {region}: {}", declined.error)))
        }
        None => Ok(()),
    }
}

/// Returns the result of a task that makes the control loop release these claims.
pub(in crate::control) fn released(cluster: ClusterId, claims: Vec<ProcedureId>) -> control::Done {
    control::Done::Procedure(Done(Event::Ranged { cluster, claims, found: None, taker: None }))
}

/// The datanode opens them under their new epochs: nobody writes to them before.
fn tell(leader: &Leader, mailbox: &HeartbeatMailbox, piece: &Piece, regions: &[RegionId], epoch: Epoch) {
    let opened: Vec<Reported> = regions.iter().map(|region| Reported { region: *region, epoch }).collect();
    leader.tell_to_open(mailbox, &piece.node, &opened);
}

/// Nothing else may change these regions meanwhile.
pub(in crate::control) fn claim(control: &mut Control, pieces: &[&Piece]) -> Vec<ProcedureId> {
    let procedures = &mut control.procedures;
    let mut claims = Vec::with_capacity(pieces.len());
    for piece in pieces {
        let id = ProcedureId(control.leader.writer().new_id());
        let in_flight = InFlight {
            kind: Kind::Range,
            claim: Claim::Route(piece.region),
            nodes: Vec::new(),
            in_gap: false,
        };
        procedures.running.entry(piece.node.cluster).or_default().insert(id, in_flight);
        claims.push(id);
    }
    claims
}

/// Others may.
pub(super) fn ended(control: &mut Control, cluster: ClusterId, claims: &[ProcedureId]) {
    if let Some(running) = control.procedures.running.get_mut(&cluster) {
        claims.iter().for_each(|id| running.remove(*id));
    }
}

fn to_split(control: &Control, request: &SplitRequest) -> Result<Piece, ControlError> {
    let SplitRequest { keyspace, at, region_id, .. } = request;
    let piece = if at.is_empty() {
        find(control, keyspace, |region, _| region == RegionId(*region_id))?
            .ok_or_else(|| ControlError::NotFound(format!("keyspace {keyspace} has no region {region_id}")))?
    } else {
        let found = find(control, keyspace, |_, range| range.has(at))?;
        let piece =
            found.ok_or_else(|| ControlError::NotFound(format!("keyspace {keyspace} has no such key")))?;
        is_within(at, &piece)?;
        piece
    };
    Ok(piece)
}

fn to_merge(control: &Control, request: &MergeRequest) -> Result<(Piece, Piece), ControlError> {
    let MergeRequest { keyspace, at, .. } = request;
    let is_bound = |_: RegionId, range: &PackedRange| !at.is_empty() && range.start() == at;
    let right = find(control, keyspace, is_bound)?.ok_or_else(|| {
        ControlError::NotFound(format!(
            "no region of keyspace {keyspace} begins at {}: `metactl keyspace show {keyspace}` lists where they do",
            shown(at)
        ))
    })?;
    let left = find(control, keyspace, |_, range| range.end() == at)?;
    let left = left.ok_or_else(|| refused(format!("the region before {} is not known", shown(at))))?;
    Ok((left, right))
}

fn are_ready(control: &Control, left: &Piece, right: &Piece, now: BootTime) -> Result<(), ControlError> {
    is_ready(control, left, now)?;
    is_ready(control, right, now)?;
    if left.node != right.node {
        return Err(refused(format!(
            "regions {} and {} are on {} and {}: `metactl region migrate {} --to {}` brings them together",
            left.region, right.region, left.node, right.node, right.region, left.node.id
        )));
    }
    Ok(())
}

fn find(
    control: &Control,
    keyspace: &str,
    is_it: impl Fn(RegionId, &PackedRange) -> bool,
) -> Result<Option<Piece>, ControlError> {
    control.leader.find_piece(keyspace, is_it).map_err(|error| ControlError::NotFound(error.to_string()))
}

/// Whether a region may get other keys now.
fn is_ready(control: &Control, piece: &Piece, now: BootTime) -> Result<(), ControlError> {
    let Piece { node, region, epoch, .. } = piece;
    free_route(control, *region)?;
    if let Some(taker) = control.take_overs.failing_taker(&control.leader, *region) {
        return Err(refused(format!(
            "region {taker} cannot take its keys over from region {region}, which must keep its range until that split is finished \
             or undone: `metactl why region {taker}` says why"
        )));
    }
    let Some(entry) = control.leader.nodes().get(node) else {
        return Err(ControlError::NotFound(format!("there is no {node}")));
    };
    if !control.leader.is_writable(&entry, *region, now) {
        let why =
            format!("region {region} is not written to at present: `metactl why region {region}` says why");
        return Err(refused(why));
    }
    if !entry.takes_ranges {
        return Err(refused(format!(
            "{node} does not check the keys of writes (RegionServer::takes_ranges), so region {region} cannot get other keys there"
        )));
    }
    if epoch.next().next() <= epoch.next() {
        return Err(refused(format!("region {region} has the highest epoch there is")));
    }
    Ok(())
}

fn is_within(at: &[u8], piece: &Piece) -> Result<(), ControlError> {
    let invalid = |why: String| ControlError::Invalid { field: "at", why };
    check_bound(at, piece.range.hashed).map_err(|unfit| invalid(unfit.to_string()))?;
    if at == piece.range.start {
        return Err(refused(format!("region {} begins at {} already", piece.region, shown(at))));
    }
    if !piece.range.has(at) {
        return Err(invalid(format!("region {} does not have this key any more", piece.region)));
    }
    Ok(())
}

fn shown(at: &[u8]) -> String {
    match std::str::from_utf8(at).ok().filter(|text| !text.chars().any(char::is_control)) {
        Some(text) => text.to_owned(),
        None => hexadecimal(at),
    }
}

/// Asks the datanode of a region at which key it should be split. What it says of the halves is `found`.
async fn find_bound(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    piece: &Piece,
    by_bytes: bool,
    found: &mut Option<Found>,
) -> Result<Vec<u8>, ControlError> {
    let Piece { node, region, .. } = piece;
    let action = Some(instruction::Action::FindBound(FindBound { region_id: region.0, by_bytes }));
    let outcome = match storage_calls::call(leader, mailbox, node, ("find_bound", FIND_BOUND), action).await {
        Ok(outcomes) => outcomes.into_iter().next(),
        Err(error) => {
            return Err(refused(format!("{node} does not say where region {region} can be split: {error}")));
        }
    };
    *found = outcome.as_ref().map(|outcome| {
        let percent = u64::from(outcome.percent);
        match (outcome.error.is_empty(), outcome.bound.is_empty()) {
            (false, _) => Found::Nothing,
            (true, false) => Found::Bound { left_percent: percent },
            (true, true) => Found::OneKey { percent },
        }
    });
    match outcome {
        Some(outcome) if !outcome.error.is_empty() => Err(refused(outcome.error)),
        // Datanodes of older versions may answer with a key where a hash is needed, or with a key that is too long for a bound.
        Some(outcome)
            if !outcome.bound.is_empty() && piece.range.hashed && outcome.bound.len() != HASH_BYTES =>
        {
            Ok(piece.range.middle_of_hashes().unwrap_or(outcome.bound))
        }
        Some(mut outcome) if !outcome.bound.is_empty() => {
            outcome.bound.truncate(BOUND_BYTES);
            Ok(outcome.bound)
        }
        Some(outcome) => {
            leader.record_event(event::region_hot_key(node, *region, outcome.percent));
            Err(refused(format!(
                "one key has {} % of the load of region {region}: no split would spread it",
                outcome.percent
            )))
        }
        None => Err(refused(format!("{node} does not say where region {region} can be split"))),
    }
}
