//! Splits a region of a keyspace in two. A split is one transaction, so it has no record.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use metasrv_base::format::format_count;
use metasrv_core::id::NodeKey;
use metasrv_core::keyspace::{BOUND_BYTES, HASH_BYTES};
use metasrv_core::procedure::{Kind, ProcedureId};
use metasrv_core::sharding::SplitKeyResult;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{FindBound, KeyRange, instruction};
use metasrv_store::schema::event;

use super::ranges::{check_ready, check_split_key, check_take_over, notify_node};
use super::{Action, Event, Procedure, Receipt, Step};
use crate::context::claims::Claim;
use crate::context::{Context, SplitHint, storage_calls};
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{ControlError, Leader, RangeRegion, SplitOrigin};

/// Time limit for a datanode to reply with a split key.
const SPLIT_KEY_TIMEOUT: Duration = Duration::from_secs(2);

/// The way to choose the key at which a region is split.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SplitPoint {
    /// Split at the given key.
    Key(Vec<u8>),
    /// Split at the key that halves the region's load.
    HalfOfLoad,
    /// Split at the key that halves the region's size in bytes.
    HalfOfBytes,
}

/// A request to split a region. The receipt names the new region, its epoch and its first key.
#[derive(Clone, Debug)]
pub struct SplitSpec {
    pub piece: RangeRegion,
    pub at: SplitPoint,
    /// Whether an operator or sharding by load requested the split.
    pub origin: SplitOrigin,
    /// The reason to record in the history.
    pub reason: String,
}

impl Action for SplitSpec {
    fn prepare(self: Box<Self>, cx: &Context, now: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        check_ready(cx, &self.piece, now)?;
        check_room(cx, &self.piece.node)?;
        Ok(Box::new(SplitRun {
            id: ProcedureId(cx.leader.writer().new_id()),
            spec: *self,
            hint: Arc::default(),
        }))
    }
}

/// Checks that a datanode has room for the new region of a split.
fn check_room(cx: &Context, node: &NodeKey) -> Result<(), ControlError> {
    let Some(entry) = cx.leader.nodes().get(node) else { return Ok(()) };
    let (limit, regions) =
        (entry.labels.region_limit(), entry.regions.len().saturating_add(cx.claims.incoming(node)));
    if limit == 1 && entry.is_sidecar(node) {
        return Err(ControlError::Refused(format!(
            "{node:#} is a sidecar that serves one region. A keyspace with --while-owner cannot be split. For more \
             regions, create it again"
        )));
    }
    if limit > 0 && regions >= limit {
        return Err(ControlError::Refused(format!(
            "{node:#} has reached its limit of {}. Add a datanode, or restart this one with a higher --max-regions",
            format_count(limit, "region")
        )));
    }
    Ok(())
}

struct SplitRun {
    id: ProcedureId,
    spec: SplitSpec,
    /// The datanode's reply to the query for a split key. Sharding by load learns from it, also if the split
    /// fails.
    hint: Arc<OnceLock<SplitKeyResult>>,
}

impl Procedure for SplitRun {
    fn id(&self) -> ProcedureId {
        self.id
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::route(self.spec.piece.node.cluster, Kind::Range, self.spec.piece.region)]
    }

    fn step(&mut self, cx: &mut Context, _: BootTime) -> Step {
        let (leader, mailbox, hint) =
            (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox), Arc::clone(&self.hint));
        let (id, SplitSpec { piece, at, origin: by, reason }) = (self.id, self.spec.clone());
        let run = async move {
            leader
                .keyspaces()
                .check_region_limit(1)
                .map_err(|full| ControlError::Refused(full.to_string()))?;
            let key = match at {
                SplitPoint::Key(key) => key,
                SplitPoint::HalfOfLoad => query_split_key(&leader, &mailbox, &piece, false, &hint).await?,
                SplitPoint::HalfOfBytes => query_split_key(&leader, &mailbox, &piece, true, &hint).await?,
            };
            check_split_key(&key, &piece)?;
            let right_part = RangeRegion {
                range: KeyRange { start: key.clone(), ..piece.range.clone() },
                ..piece.clone()
            };
            check_take_over(&leader, &mailbox, &right_part, None).await?;
            leader.routes().wait_for_unused_ids(&[piece.node].into()).await?;
            let (region, epoch) = leader.routes().split_region(&piece, &key, by, &reason).await?;
            notify_node(&leader, &mailbox, &piece, &[piece.region, region], epoch);
            Ok(Receipt { id, region, epoch, key, ..Receipt::default() })
        };
        Step::Run(run.boxed())
    }

    fn on_event(&mut self, cx: &mut Context, event: Event<'_>, now: BootTime) {
        let Event::Completed(result) = event else { return };
        if let Ok(receipt) = result {
            cx.take_overs.record_stored(receipt.region, receipt.epoch);
        }
        if let Some(result) = self.hint.get().copied() {
            let (cluster, region) = (self.spec.piece.node.cluster, self.spec.piece.region);
            cx.split_hints.push(SplitHint { cluster, region, result, received_at: now });
        }
    }
}

/// Queries the region's datanode for a split key. Stores the reported division of the region in `hint`.
async fn query_split_key(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    piece: &RangeRegion,
    by_bytes: bool,
    hint: &OnceLock<SplitKeyResult>,
) -> Result<Vec<u8>, ControlError> {
    let RangeRegion { node, region, .. } = piece;
    let action = Some(instruction::Action::FindBound(FindBound {
        region_id: region.0,
        by_bytes,
        hot_key_only: false,
    }));
    let outcome =
        match storage_calls::call(leader, mailbox, node, ("find_bound", SPLIT_KEY_TIMEOUT), action).await {
            Ok(outcomes) => outcomes.into_iter().next(),
            Err(error) => {
                return Err(ControlError::Refused(format!(
                    "cannot get a split key for region {region}: {error}"
                )));
            }
        };
    if let Some(outcome) = &outcome {
        let percent = u64::from(outcome.percent);
        hint.get_or_init(|| match (outcome.error.is_empty(), outcome.bound.is_empty()) {
            (false, _) => SplitKeyResult::Nothing,
            (true, false) => SplitKeyResult::Bound { left_percent: percent },
            (true, true) => SplitKeyResult::OneKey { percent },
        });
    }
    match outcome {
        Some(outcome) if !outcome.error.is_empty() => Err(ControlError::Refused(outcome.error)),
        Some(outcome)
            if !outcome.bound.is_empty()
                && !piece.range.hashed
                && leader.nodes().may_reveal_secrets(node, &outcome) =>
        {
            Err(ControlError::Refused(format!(
                "{node:#} is an older sidecar, whose split key for region {region} could be a client's secret. Upgrade \
                 the sidecar, or choose a split key with --at"
            )))
        }
        // Datanodes without the SDK may reply with a key where a hash is needed, or with a key that is too long for a
        // bound.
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
            let event = event::region_hot_key(node, *region, outcome.percent);
            let refusal = ControlError::Refused(format!("cannot split region {region}: {}", event.why));
            leader.writer().record_event(event);
            Err(refusal)
        }
        None => Err(ControlError::Refused(format!("{node:#} returned no split key for region {region}"))),
    }
}
