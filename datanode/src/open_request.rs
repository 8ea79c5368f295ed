//! The argument of [`RegionServer::open_for_writing`](crate::RegionServer::open_for_writing).

use metasrv_core::guard::{self, Rule};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::{KeyRange, RegionTarget};

use crate::region_server::RegionPart;

/// Describes a region that is opened for writing.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct OpenRequest {
    /// The region.
    pub region: RegionId,
    /// The epoch of its writes. The storage must refuse lower epochs from now on.
    pub epoch: Epoch,
    /// The region's keys under this epoch. `None` for a region outside any keyspace, and for an open that only fences the writers of
    /// a dropped or merged region.
    pub range: Option<KeyRange>,
    /// The pairs that the region receives from another one. metasrv repeats the same part, also under later epochs, until it has seen
    /// the region open.
    pub take_over: Option<RegionPart>,
    /// Whether the take-over is a merge, which ends its source. The source of a split lives on and has a leader of its own.
    pub is_merge: bool,
    /// The metasrv installation that the region belongs to. Region ids repeat across installations, so a storage should refuse a
    /// second one. 0 if it is unknown.
    pub installation: u64,
    /// Whether a migration hands over a region that is already open here, as a candidate or read-only.
    pub is_upgrade: bool,
    /// Whether an operator has run `metactl region accept-loss`. The region may then open with the data that is left, and take over
    /// the data that is left of its source. If the region had already completed that take-over, it must take nothing: the source's
    /// values are older than the lost ones.
    pub loss_accepted: bool,
}

impl OpenRequest {
    /// A request without a range or a take-over.
    pub fn new(region: RegionId, epoch: Epoch) -> OpenRequest {
        OpenRequest {
            region,
            epoch,
            range: None,
            take_over: None,
            is_merge: false,
            installation: 0,
            is_upgrade: false,
            loss_accepted: false,
        }
    }

    /// Sets the region's keys.
    #[must_use]
    pub fn with_range(self, range: KeyRange) -> OpenRequest {
        OpenRequest { range: Some(range), ..self }
    }

    /// Sets the take-over; call [`with_range`](Self::with_range) first. The take-over is a merge if the region has other keys too.
    #[must_use]
    pub fn with_take_over(self, part: RegionPart) -> OpenRequest {
        let is_merge = self.range.as_ref().is_some_and(|range| *range != part.range);
        OpenRequest { take_over: Some(part), is_merge, ..self }
    }

    /// Returns the epoch under which to fence the source of the take-over.
    ///
    /// In a split that is the part's epoch, because higher ones belong to the source's own leaders. In a merge it is the request's
    /// epoch: the source has no leader any more, and an earlier taker may have died while it held the part's epoch.
    pub fn source_epoch(&self) -> Option<Epoch> {
        let is_own = self.is_merge && guard::enabled(Rule::TakerFencesEndedRegion);
        self.take_over.as_ref().map(|part| if is_own { part.epoch.max(self.epoch) } else { part.epoch })
    }

    pub(crate) fn from_target(target: &RegionTarget, installation: u64, is_upgrade: bool) -> OpenRequest {
        let request = OpenRequest {
            range: target.range.clone(),
            installation,
            is_upgrade,
            loss_accepted: target.loss_accepted,
            ..OpenRequest::new(RegionId(target.region_id), Epoch(target.epoch))
        };
        match target.takes_over.as_ref().and_then(RegionPart::from_wire) {
            Some(part) if request.range.is_some() => request.with_take_over(part),
            _ => request,
        }
    }
}
