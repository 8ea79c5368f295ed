//! Splits, merges and their undo.
//!
//! A region whose range shrinks flushes its database and records a hand-off. It keeps the keys until their taker has had a lease, because
//! metasrv can undo the split until then. A taker clones the source's tables into a fresh path, and enters that path in its own record.
//! That swap is the only commit, so a late or repeated attempt leaves only an unnamed database.

use std::sync::Arc;
use std::time::Duration;

use datanode::fencing::Point;
use datanode::{Epoch, OpenRequest, RegionId, RegionPart};
use metasrv_core::guard::Rule;
use tokio::time::{Instant, sleep, timeout};

use crate::clone::clone_pieces;
use crate::error::Error;
use crate::keys::Span;
use crate::node::Node;
use crate::open::{Attempt, acquire};
use crate::record::{Availability, Piece, RangeChange, Record, RecordedRange, Source};
use crate::records::{self, MAX_CONFLICTS, Swap, Versioned};
use crate::region::{Claim, Region};
use crate::served::Required;

/// The time for which the taker of a split waits for the source's writer to hand off. It then flushes the source itself, which makes
/// that writer reopen its database.
const HAND_OFF_TIMEOUT: Duration = Duration::from_secs(2);

const HAND_OFF_POLL: Duration = Duration::from_millis(25);

/// The data of a source.
#[derive(Default)]
struct Taken {
    pieces: Vec<Piece>,
    /// The take-overs that a merged region has not released yet. Its successor does that.
    inherited: Vec<Source>,
}

/// Gives a claimed region its new range, and completes `part` if there is one.
pub(crate) async fn change_range(
    node: &Node,
    region: &Region,
    request: &OpenRequest,
    claim: &Claim,
    range: RecordedRange,
    part: Option<&RegionPart>,
) -> Result<Attempt, Error> {
    let source = part
        .map(|part| Ok::<_, Error>((part, RecordedRange::new(part.epoch, &part.range)?.span)))
        .transpose()?;
    let take = async {
        match &source {
            Some((part, span)) => take(node, request, part, span).await,
            None => Ok(Taken::default()),
        }
    };
    let ((), mut taken) = tokio::try_join!(flush(claim), take)?;
    let record = claim.record();
    let engine = if source.is_none() && record.change_to(&range.span) != RangeChange::Rebuild {
        claim.engine.clone()
    } else {
        let own = range.span.subtract(source.iter().map(|(_, span)| span));
        let mut pieces: Vec<Piece> = own.iter().flat_map(|span| record.own_pieces(span)).collect();
        pieces.append(&mut taken.pieces);
        if request.loss_accepted {
            pieces = without_lost(node, region.id, pieces).await?;
        }
        clone_pieces(&node.engines, region.id, request.epoch, pieces).await?
    };
    let commit = |record: &mut Record| {
        (record.epoch, record.owner) = (request.epoch.0, Some(node.process));
        record.adopt(range.clone());
        record.database = engine.as_ref().map(|engine| engine.path.clone());
        if let Some((part, span)) = source.as_ref().filter(|(part, _)| part.epoch.0 > record.last_take_over) {
            record.last_take_over = part.epoch.0;
            record.sources.push(Source { region: part.from.0, epoch: part.epoch.0, span: span.clone() });
            record.sources.extend_from_slice(&taken.inherited);
        }
    };
    let swap = region.update(node.bucket(), &claim.stored, commit).await?;
    Ok(Attempt::from_swap(swap, engine))
}

async fn flush(claim: &Claim) -> Result<(), Error> {
    match &claim.engine {
        Some(engine) if Rule::BucketFlushesBeforeClone.is_enabled() => engine.flush().await,
        _ => Ok(()),
    }
}

async fn without_lost(node: &Node, region: RegionId, pieces: Vec<Piece>) -> Result<Vec<Piece>, Error> {
    let mut left = Vec::new();
    for piece in pieces {
        match node.engines.manifest(region, &piece.database).await {
            Ok(None) | Err(Error::Missing { .. }) => {
                tracing::warn!(%region, piece.database, "continuing without a lost database")
            }
            found => left.push(found.map(|_| piece)?),
        }
    }
    Ok(left)
}

/// Fences the source's writers below the take-over's epoch, and returns tables that have all their writes to `span`.
async fn take(node: &Node, request: &OpenRequest, part: &RegionPart, span: &Span) -> Result<Taken, Error> {
    let fence = request.source_epoch().unwrap_or(part.epoch);
    let local = node.region(part.from).ok();
    // The limit prevents a deadlock with a source that takes over from this region. Without the turn, the source counts as remote.
    let turn = match &local {
        Some(local) => timeout(HAND_OFF_TIMEOUT, local.take_turn()).await.ok(),
        None => None,
    };
    let mut own = local
        .as_ref()
        .filter(|_| turn.is_some())
        .and_then(|local| local.claim())
        .filter(|claim| claim.is_open());
    let source = local.clone().unwrap_or_else(|| Arc::new(Region::new(part.from)));
    let mut turn = turn.filter(|_| own.is_some());
    let mut stored = match &own {
        Some(claim) => claim.stored.clone(),
        None => records::load(node.bucket(), part.from).await?,
    };
    let (began, mut conflicts) = (Instant::now(), 0);
    let required =
        Required { served: request.source_served.filter(|_| !request.loss_accepted), has_range: true };
    while conflicts < MAX_CONFLICTS {
        if let Some(newer) = required.check_record(node, part.from, &stored).await? {
            (stored, own, conflicts) = (newer, None, conflicts + 1);
            continue;
        }
        let record = &stored.record;
        let found =
            record.locate(span, part.epoch).filter(|found| !found.is_incomplete || request.loss_accepted);
        // A remembered record from before the split may have an outdated hand-off. For live keys, the seal's swap checks the record.
        let is_current =
            |found: &Availability| own.is_none() || !found.live.is_empty() || record.epoch >= part.epoch.0;
        let Some(found) = found.filter(is_current) else {
            if own.take().is_none() {
                return Err(unavailable_keys(request.region, part, record, span));
            }
            stored = records::load(node.bucket(), part.from).await?;
            continue;
        };
        let live = found
            .live
            .iter()
            .filter_map(|span| Some(Piece { database: record.database.clone()?, span: span.clone() }));
        let inherited = if request.is_merge { record.sources.clone() } else { Vec::new() };
        let taken = Taken { pieces: found.pieces.iter().cloned().chain(live).collect(), inherited };
        if found.live.is_empty() {
            return Ok(taken);
        }
        let attempt = match own.take() {
            Some(claim) => seal_in_place(node, &source, &claim, fence).await?,
            None if !request.is_merge
                && record.epoch >= fence.0
                && record.owner.is_some()
                && began.elapsed() < HAND_OFF_TIMEOUT =>
            {
                drop(turn.take());
                sleep(HAND_OFF_POLL).await;
                stored = records::load(node.bucket(), part.from).await?;
                continue;
            }
            None => match seal(node, &source, &stored, fence, required).await {
                Err(Error::Missing { .. }) if request.loss_accepted => Attempt::from_swap(
                    source.update(node.bucket(), &stored, |record| record.seal(fence)).await?,
                    None,
                ),
                Err(Error::Missing { why, .. }) => {
                    return Err(Error::Missing {
                        region: request.region,
                        why: format!("source region {}: {why}", part.from),
                    });
                }
                attempt => attempt?,
            },
        };
        match attempt {
            Attempt::Done(_) => return Ok(taken),
            Attempt::Retry(found) => (stored, conflicts) = (*found, conflicts + 1),
        }
    }
    Err(source.contended())
}

fn unavailable_keys(region: RegionId, part: &RegionPart, source: &Record, span: &Span) -> Error {
    match source.locate(span, part.epoch) {
        Some(_) => Error::Missing {
            region,
            why: format!("source region {} has no record of the keys to take over", part.from),
        },
        None => Error::Invalid(format!(
            "the split or merge of epoch {} was undone: region {} has served its keys since",
            part.epoch, part.from
        )),
    }
}

/// Seals a source that is open in this process. Its engine stays open for the source's own next epoch.
async fn seal_in_place(node: &Node, source: &Region, claim: &Claim, fence: Epoch) -> Result<Attempt, Error> {
    source.state().is_writable = false;
    match flush(claim).await {
        Err(_) if !claim.is_open() => {
            return Ok(Attempt::Retry(Box::new(records::load(node.bucket(), source.id).await?)));
        }
        flushed => flushed?,
    }
    node.options.pauses.reach(Point::BeforeRaise).await;
    let attempt = Attempt::from_swap(
        source.update(node.bucket(), &claim.stored, |record| record.seal(fence)).await?,
        claim.engine.clone(),
    );
    if let Attempt::Done(sealed) = &attempt {
        source.observe(sealed.record());
        source.set_claim(Arc::clone(sealed));
    }
    Ok(attempt)
}

/// Seals a region with the open protocol, and flushes its log. Dropping the result closes the database.
pub(crate) async fn seal(
    node: &Node,
    region: &Region,
    stored: &Versioned,
    fence: Epoch,
    required: Required,
) -> Result<Attempt, Error> {
    let attempt =
        acquire(node, region, (stored, None), required, &|record: &mut Record| record.seal(fence)).await?;
    if let Attempt::Done(claim) = &attempt {
        match flush(claim).await {
            Err(_) if !claim.is_open() => {
                return Ok(Attempt::Retry(Box::new(records::load(node.bucket(), region.id).await?)));
            }
            flushed => flushed?,
        }
    }
    Ok(attempt)
}

/// Lets a source drop the keys that were taken from it. Call this only after the taker has had a lease.
pub(crate) async fn release(node: &Node, source: &Source) -> Result<(), Error> {
    let id = RegionId(source.region);
    let mut stored = records::load(node.bucket(), id).await?;
    for _ in 0..MAX_CONFLICTS {
        let mut record = stored.record.clone();
        record.release(source);
        if record == stored.record {
            return Ok(());
        }
        match records::swap(node.bucket(), id, &stored, record).await? {
            Swap::Done(_) => return Ok(()),
            Swap::Conflict(found) => stored = found,
        }
    }
    Err(Region::new(id).contended())
}
