//! The in-memory form of a region's route on leaders and standbys: 40 bytes, plus 8 for the region id.
//!
//! Regions that were created together have the same reason and group, so those attributes are interned. The
//! term of the route's last change is kept only in the store, because no decision depends on it.

use std::collections::HashSet;
use std::hash::Hash;
use std::ops::Deref;
use std::sync::Arc;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::node_regions::Route;
use metasrv_core::served::DurableState;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{self, RegionPart, RouteRecord};
use metasrv_proto::key::PackedRange;

/// A region's route, and the time of the last lease granted under it.
#[derive(Clone, PartialEq, Debug)]
pub struct Region {
    /// Epoch under which the region is assigned to its node.
    pub epoch: Epoch,
    /// Mod revision of the route record.
    pub revision: i64,
    /// Creation time in Unix milliseconds. Used only for display.
    pub created_at_ms: u64,
    /// Route attributes such as reason, group and key range, used for display and placement.
    pub attributes: Arc<RouteAttributes>,
    /// Time at which the region's lease was last renewed individually, rather than with all regions of its
    /// node. `BootTime::MAX` if this leader has not done so under this route.
    granted: BootTime,
}

const _: () = assert!(size_of::<(RegionId, Region)>() <= 48, "docs/deploy/production.md counts on this size");

/// The fields of a route other than node and epoch. Regions without a key range share the whole value. The
/// others share only `common`.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct RouteAttributes {
    /// Attributes shared with other regions.
    pub common: Arc<SharedAttributes>,
    /// The region's keyspace and key range, if it belongs to a keyspace.
    pub range: Option<PackedRange>,
}

impl Deref for RouteAttributes {
    type Target = SharedAttributes;

    fn deref(&self) -> &SharedAttributes {
        &self.common
    }
}

/// Route attributes that are usually equal for regions created together.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct SharedAttributes {
    /// Human-readable reason for the current route.
    pub reason: String,
    /// Label of the region's group.
    pub group: Option<Arc<str>>,
    /// Id of the storage that holds the region's data, if it differs from the node's storage.
    pub storage: Option<Arc<str>>,
    /// Epoch under which the region starts empty, because an operator accepted the loss of its data. 0 if no
    /// loss was accepted.
    pub loss_accepted: Epoch,
    /// Part of another region that this region must take over before it accepts writes. May remain set after
    /// the takeover has finished.
    pub takes_over: Option<Arc<RegionPart>>,
    /// Whether an operator chose the start key of the region's range.
    pub bound_is_kept: bool,
    /// The region's epoch in a restored snapshot. Set until the region's range has been compared with the
    /// storage, and 0 otherwise.
    pub restored: Epoch,
    /// Whether an operator named the region's datanode, so that no automatic move by count takes the region.
    pub pinned: bool,
    /// The newest state that the region is known to have had under an earlier epoch.
    pub served: Option<DurableState>,
    /// The same for the source of `takes_over`.
    pub source_served: Option<DurableState>,
    /// The epoch from which the route has had its range. 0 stands for the route's epoch: see [`Region::range_epoch`].
    pub range_epoch: Epoch,
}

/// Converts a region's state to its protobuf form.
pub fn served_to_proto(served: DurableState) -> admin::Served {
    admin::Served { epoch: served.epoch.0, position: served.position }
}

fn served_from_proto(served: admin::Served) -> DurableState {
    DurableState::new(Epoch(served.epoch), served.position)
}

impl SharedAttributes {
    /// Returns the state that the source of the take-over must have, while there is a take-over.
    pub fn source_served(&self) -> Option<DurableState> {
        self.source_served.filter(|_| self.takes_over.is_some())
    }

    fn new(reason: &str, group: &str) -> SharedAttributes {
        let group = (!group.is_empty()).then(|| Arc::from(group));
        SharedAttributes { reason: reason.to_owned(), group, ..SharedAttributes::default() }
    }
}

impl RouteAttributes {
    /// Creates route attributes without a key range. An empty `group` means no group.
    pub fn new(reason: &str, group: &str) -> RouteAttributes {
        RouteAttributes { common: Arc::new(SharedAttributes::new(reason, group)), range: None }
    }

    /// Extracts the attributes from a stored route.
    pub fn from_route(route: &RouteRecord) -> RouteAttributes {
        let common = SharedAttributes {
            storage: (!route.storage.is_empty()).then(|| Arc::from(route.storage.as_str())),
            loss_accepted: Epoch(route.loss_accepted_epoch),
            takes_over: route.takes_over.clone().map(Arc::new),
            bound_is_kept: route.bound_is_kept,
            restored: Epoch(route.restored_epoch),
            pinned: route.pinned,
            served: route.served.map(served_from_proto),
            source_served: route.source_served.map(served_from_proto),
            range_epoch: Epoch(route.range_epoch),
            ..SharedAttributes::new(&route.reason, &route.group)
        };
        RouteAttributes { common: Arc::new(common), range: route.range.as_ref().map(PackedRange::from) }
    }

    /// Returns a copy with `change` applied to the shared attributes. They stay shared if nothing changes.
    pub fn with_common(&self, change: impl FnOnce(SharedAttributes) -> SharedAttributes) -> RouteAttributes {
        let changed = change(SharedAttributes::clone(self));
        let common = if changed == *self.common { Arc::clone(&self.common) } else { Arc::new(changed) };
        RouteAttributes { common, range: self.range.clone() }
    }

    /// Returns these attributes with the given key range.
    pub fn with_range(self, range: impl Into<PackedRange>) -> Arc<RouteAttributes> {
        Arc::new(RouteAttributes { range: Some(range.into()), ..self })
    }
}

impl Region {
    /// Creates a region for which no lease has been granted yet.
    pub fn new(epoch: Epoch, revision: i64, created_at_ms: u64, about: Arc<RouteAttributes>) -> Region {
        Region { epoch, revision, created_at_ms, attributes: about, granted: BootTime::MAX }
    }

    /// Returns a copy with a new epoch and revision, for which no lease has been granted yet.
    pub fn with_epoch(&self, epoch: Epoch, revision: i64) -> Region {
        Region { epoch, revision, granted: BootTime::MAX, ..self.clone() }
    }

    /// Returns a copy of the region with different route attributes.
    pub fn with_attributes(&self, about: Arc<RouteAttributes>) -> Region {
        Region { attributes: about, ..self.clone() }
    }

    /// Returns whether an operator accepted data loss for the current epoch, so that the region starts empty
    /// if its data is missing.
    pub fn is_loss_accepted(&self) -> bool {
        self.attributes.loss_accepted != Epoch(0) && self.attributes.loss_accepted == self.epoch
    }

    /// Returns the region that was merged into this one, while the route still names that take-over.
    pub fn merged_source(&self) -> Option<RegionId> {
        let part = self.attributes.takes_over.as_ref()?;
        (part.range.as_ref()?.start != self.range()?.start()).then_some(RegionId(part.region_id))
    }

    /// Returns whether a restore has marked the route. Such a region is not opened before its range was compared with the storage.
    pub fn awaits_recovery(&self) -> bool {
        self.attributes.restored != Epoch(0)
    }

    /// Returns the region's keyspace and key range, if it belongs to a keyspace.
    pub fn range(&self) -> Option<&PackedRange> {
        self.attributes.range.as_ref()
    }

    /// Returns the epoch from which the route has had its range, or 0 for a region outside any keyspace. A storage that
    /// contradicts the range from that epoch on has a split or merge that the route lacks.
    pub fn range_epoch(&self) -> Epoch {
        match self.attributes.range_epoch {
            Epoch(0) if self.range().is_some() => self.epoch,
            epoch => epoch,
        }
    }

    /// Returns the label of the region's group.
    pub fn group(&self) -> Option<&Arc<str>> {
        self.attributes.group.as_ref()
    }
}

impl Route for Region {
    fn epoch(&self) -> Epoch {
        self.epoch
    }

    fn own_grant(&self) -> Option<BootTime> {
        (self.granted != BootTime::MAX).then_some(self.granted)
    }

    fn grant(&mut self, at: BootTime) {
        self.granted = at;
    }
}

/// Interns route attributes, so that regions with equal attributes share one allocation.
#[derive(Clone, Default, Debug)]
pub struct AttributeInterner {
    without_range: Interner<RouteAttributes>,
    with_range: Interner<SharedAttributes>,
}

#[derive(Clone, Default, Debug)]
struct Interner<T> {
    known: HashSet<Arc<T>>,
    /// Number of interned values at which the unused ones are dropped.
    sweep_at: usize,
}

/// Minimum number of interned values before unused ones are dropped.
const MIN_SWEEP_SIZE: usize = 64;

impl AttributeInterner {
    /// Returns the attributes, sharing memory with any equal attributes interned earlier.
    pub fn intern(&mut self, about: RouteAttributes) -> Arc<RouteAttributes> {
        match about.range {
            None => self.without_range.intern(about),
            range => Arc::new(RouteAttributes {
                common: self.with_range.intern(Arc::unwrap_or_clone(about.common)),
                range,
            }),
        }
    }
}

impl<T: Eq + Hash> Interner<T> {
    fn intern(&mut self, about: T) -> Arc<T> {
        if let Some(known) = self.known.get(&about) {
            return Arc::clone(known);
        }
        if self.known.len() >= self.sweep_at.max(MIN_SWEEP_SIZE) {
            self.known.retain(|about| Arc::strong_count(about) > 1);
            // Doubling the threshold keeps the amortized cost per insert constant.
            self.sweep_at = self.known.len().saturating_mul(2);
        }
        let about = Arc::new(about);
        self.known.insert(Arc::clone(&about));
        about
    }
}

/// All interners compare equal, because an interner is a cache and not part of the state.
impl PartialEq for AttributeInterner {
    fn eq(&self, _: &AttributeInterner) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_texts_stand_once_and_go_with_the_last_region() {
        let mut abouts = AttributeInterner::default();
        let first = abouts.intern(RouteAttributes::new("why", "g"));
        assert!(Arc::ptr_eq(&first, &abouts.intern(RouteAttributes::new("why", "g"))));
        assert!(!Arc::ptr_eq(&first, &abouts.intern(RouteAttributes::new("why", ""))));
        assert_eq!(RouteAttributes::new("why", "").group, None);
        for number in 0..10_000 {
            abouts.intern(RouteAttributes::new(&format!("reason {number}"), ""));
        }
        assert!(
            abouts.without_range.known.len() <= MIN_SWEEP_SIZE + 1,
            "{} are known, though one is used",
            abouts.without_range.known.len()
        );
        assert!(Arc::ptr_eq(&first, &abouts.intern(RouteAttributes::new("why", "g"))), "what is used stays");
    }

    #[test]
    fn a_grant_counts_until_the_route_changes() {
        let mut region = Region::new(Epoch(1), 5, 0, Arc::default());
        let now = BootTime::from_millis(1_000);
        assert_eq!(region.own_grant(), None);
        region.grant(now);
        assert_eq!(region.own_grant(), Some(now));
        let raised = region.with_epoch(Epoch(2), 6);
        assert_eq!((raised.epoch, raised.revision, raised.own_grant()), (Epoch(2), 6, None));
    }
}
