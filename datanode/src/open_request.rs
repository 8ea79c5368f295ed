//! The argument of [`RegionServer::open_for_writing`](crate::RegionServer::open_for_writing).

use metasrv_core::guard::Rule;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::served::DurableState;
use metasrv_proto::admin::{self, KeyRange, RegionTarget};

use crate::region_server::RegionPart;

/// Describes a region that is opened for writing.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct OpenRequest {
    /// Id of the region to open.
    pub region: RegionId,
    /// The epoch to write under. The storage must reject lower epochs from now on.
    pub epoch: Epoch,
    /// The region's keys under this epoch. `None` for a region outside any keyspace, and for an open that only fences the writers of
    /// a dropped or merged region.
    pub range: Option<KeyRange>,
    /// The key range that the region takes over from another region. metasrv repeats the same part, even
    /// under later epochs, until the region is reported as open.
    pub take_over: Option<RegionPart>,
    /// Whether the take-over is a merge, which retires its source region. The source of a split continues to
    /// exist and has its own writer.
    pub is_merge: bool,
    /// Id of the metasrv installation that the region belongs to, or 0 if unknown. Region ids repeat across
    /// installations, so a storage should reject a second installation.
    pub installation: u64,
    /// Whether a migration or failover hands over a region that is already open here, as a candidate, as a
    /// follower or read-only.
    pub is_upgrade: bool,
    /// Whether an operator has run `metactl region accept-loss`. The region may then open with its remaining
    /// data, and take over the remaining data of its source. If the region had already completed that
    /// take-over, it must copy nothing, because the source's values are older than the lost ones.
    pub loss_accepted: bool,
    /// The newest state of the region that a datanode has reported through [`Progress`](crate::Progress). If the storage
    /// lacks it, fail with [`RegionError::behind`](crate::RegionError::behind) before you raise the epoch.
    pub served: Option<DurableState>,
    /// The same for the source of the take-over.
    pub source_served: Option<DurableState>,
    /// The epoch from which the route has had `range`, for [`FitCheck`](crate::FitCheck). `None` if metasrv names none.
    pub range_epoch: Option<Epoch>,
    /// The creation time of a region outside any keyspace, which tells it from an earlier region with the same id. Record it
    /// for [`StoredRegion::created_at_ms`](crate::StoredRegion::created_at_ms). `None` for all other opens.
    pub created_at_ms: Option<u64>,
}

impl OpenRequest {
    /// Creates a request with no key range and no take-over.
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
            served: None,
            source_served: None,
            range_epoch: None,
            created_at_ms: None,
        }
    }

    /// Sets the region's key range.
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

    /// Returns the epoch under which to fence the source of the take-over, or `None` if there is no
    /// take-over.
    ///
    /// For a split, this is the part's epoch, because higher epochs belong to the source's own writers. For a
    /// merge, it is the request's epoch: the source has no writer any more, and a process that died during an
    /// earlier attempt may already have used the part's epoch.
    pub fn source_epoch(&self) -> Option<Epoch> {
        let is_own = self.is_merge && Rule::TakerFencesEndedRegion.is_enabled();
        self.take_over.as_ref().map(|part| if is_own { part.epoch.max(self.epoch) } else { part.epoch })
    }

    pub(crate) fn from_target(target: &RegionTarget, installation: u64, is_upgrade: bool) -> OpenRequest {
        let from_wire = |served: admin::Served| DurableState::new(Epoch(served.epoch), served.position);
        let request = OpenRequest {
            range: target.range.clone(),
            installation,
            is_upgrade,
            loss_accepted: target.loss_accepted,
            served: target.served.map(from_wire),
            source_served: target.source_served.map(from_wire),
            range_epoch: (target.range_epoch != 0).then_some(Epoch(target.range_epoch)),
            created_at_ms: (target.created_at_ms != 0).then_some(target.created_at_ms),
            ..OpenRequest::new(RegionId(target.region_id), Epoch(target.epoch))
        };
        match target.takes_over.as_ref().and_then(RegionPart::from_wire) {
            Some(part) if request.range.is_some() => request.with_take_over(part),
            _ => request,
        }
    }
}
