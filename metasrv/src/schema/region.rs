//! A region as a leader keeps it, and a replica that may become one: 40 bytes, and 8 for its id.
//!
//! What people say of it (why it is there, and which regions it belongs with) is the same for all that were created together,
//! and stands once. The term of the route's last change is in the store; nothing here is decided by it.

use std::collections::HashSet;
use std::hash::Hash;
use std::ops::Deref;
use std::sync::Arc;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::node_regions::Route;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{RegionPart, RouteRecord};
use metasrv_proto::key::PackedRange;

/// A region's route, and what was granted under it.
#[derive(Clone, PartialEq, Debug)]
pub struct Region {
    /// The epoch of the route.
    pub epoch: Epoch,
    /// Mod revision of the route.
    pub revision: i64,
    /// Wall clock, for people.
    pub created_at_ms: u64,
    /// For people, and for placement.
    pub about: Arc<About>,
    /// When it was last renewed by itself, and not with all regions of its node. The latest instant of all: never under this
    /// route by this leader.
    granted: BootTime,
}

const _: () = assert!(size_of::<(RegionId, Region)>() <= 48, "docs/sizing.md counts on this size");

/// What a route says beside node and epoch. Regions without keys share all of it, the others all but their keys.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct About {
    /// What it has in common with others.
    pub common: Arc<Common>,
    /// Which keys of which keyspace it has.
    pub range: Option<PackedRange>,
}

impl Deref for About {
    type Target = Common;

    fn deref(&self) -> &Common {
        &self.common
    }
}

/// What regions have in common that were created together.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct Common {
    /// Why the route is as it is.
    pub reason: String,
    /// Label of the group that it belongs to.
    pub group: Option<Arc<str>>,
    /// Id of the storage that the data is in, where that is not its node's.
    pub storage: Option<Arc<str>>,
    /// The epoch under which the region begins anew, because an operator has accepted that what was written before is lost. 0: none.
    pub loss_accepted: Epoch,
    /// What it takes over of another region before it is written to. It may stand here after that was done.
    pub takes_over: Option<Arc<RegionPart>>,
    /// A person set the first key of its range.
    pub bound_is_kept: bool,
    /// The epoch that a restored snapshot had for the region, until its range was compared with the storage. 0: nothing to compare.
    pub restored: Epoch,
}

impl Common {
    fn new(reason: &str, group: &str) -> Common {
        let group = (!group.is_empty()).then(|| Arc::from(group));
        Common { reason: reason.to_owned(), group, ..Common::default() }
    }
}

impl About {
    /// Of these texts; an empty group is none.
    pub fn new(reason: &str, group: &str) -> About {
        About { common: Arc::new(Common::new(reason, group)), range: None }
    }

    /// As a route has it.
    pub fn of_route(route: &RouteRecord) -> About {
        let common = Common {
            storage: (!route.storage.is_empty()).then(|| Arc::from(route.storage.as_str())),
            loss_accepted: Epoch(route.loss_accepted_epoch),
            takes_over: route.takes_over.clone().map(Arc::new),
            bound_is_kept: route.bound_is_kept,
            restored: Epoch(route.restored_epoch),
            ..Common::new(&route.reason, &route.group)
        };
        About { common: Arc::new(common), range: route.range.as_ref().map(PackedRange::from) }
    }

    /// The same with this changed.
    pub fn but(&self, change: impl FnOnce(Common) -> Common) -> About {
        let changed = change(Common::clone(self));
        let common = if changed == *self.common { Arc::clone(&self.common) } else { Arc::new(changed) };
        About { common, range: self.range.clone() }
    }

    /// The same with these keys.
    pub fn with_keys(self, range: impl Into<PackedRange>) -> Arc<About> {
        Arc::new(About { range: Some(range.into()), ..self })
    }
}

impl Region {
    /// One that was granted to nobody yet.
    pub fn new(epoch: Epoch, revision: i64, created_at_ms: u64, about: Arc<About>) -> Region {
        Region { epoch, revision, created_at_ms, about, granted: BootTime::MAX }
    }

    /// The same under another epoch, which was granted to nobody yet.
    pub fn under(&self, epoch: Epoch, revision: i64) -> Region {
        Region { epoch, revision, granted: BootTime::MAX, ..self.clone() }
    }

    /// The same with other words.
    pub fn with(&self, about: Arc<About>) -> Region {
        Region { about, ..self.clone() }
    }

    /// Whether it begins anew where its data is missing.
    pub fn begins_anew(&self) -> bool {
        self.about.loss_accepted != Epoch(0) && self.about.loss_accepted == self.epoch
    }

    /// Returns the region that was merged into this one, while the route still names that take-over.
    pub fn merged_source(&self) -> Option<RegionId> {
        let part = self.about.takes_over.as_ref()?;
        (part.range.as_ref()?.start != self.range()?.start()).then_some(RegionId(part.region_id))
    }

    /// Returns whether a restore has marked the route. Such a region is not opened before its range was compared with the storage.
    pub fn awaits_recovery(&self) -> bool {
        self.about.restored != Epoch(0)
    }

    /// Which keys of which keyspace it has.
    pub fn range(&self) -> Option<&PackedRange> {
        self.about.range.as_ref()
    }

    /// Label of the group that it belongs to.
    pub fn group(&self) -> Option<&Arc<str>> {
        self.about.group.as_ref()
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

/// What is said of regions, each once.
#[derive(Clone, Default, Debug)]
pub struct Abouts {
    without_keys: Interned<About>,
    beside_keys: Interned<Common>,
}

#[derive(Clone, Default, Debug)]
struct Interned<T> {
    known: HashSet<Arc<T>>,
    /// What nobody needs any more is dropped when so many are known.
    sweep_at: usize,
}

/// Below this nothing is swept.
const FEW: usize = 64;

impl Abouts {
    /// These texts, shared with whoever has the same.
    pub fn share(&mut self, about: About) -> Arc<About> {
        match about.range {
            None => self.without_keys.share(about),
            range => {
                Arc::new(About { common: self.beside_keys.share(Arc::unwrap_or_clone(about.common)), range })
            }
        }
    }
}

impl<T: Eq + Hash> Interned<T> {
    fn share(&mut self, about: T) -> Arc<T> {
        if let Some(known) = self.known.get(&about) {
            return Arc::clone(known);
        }
        if self.known.len() >= self.sweep_at.max(FEW) {
            self.known.retain(|about| Arc::strong_count(about) > 1);
            // So that sweeping costs each of them a constant.
            self.sweep_at = self.known.len().saturating_mul(2);
        }
        let about = Arc::new(about);
        self.known.insert(Arc::clone(&about));
        about
    }
}

/// What is shared is no part of what is known.
impl PartialEq for Abouts {
    fn eq(&self, _: &Abouts) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_texts_stand_once_and_go_with_the_last_region() {
        let mut abouts = Abouts::default();
        let first = abouts.share(About::new("why", "g"));
        assert!(Arc::ptr_eq(&first, &abouts.share(About::new("why", "g"))));
        assert!(!Arc::ptr_eq(&first, &abouts.share(About::new("why", ""))));
        assert_eq!(About::new("why", "").group, None);
        for number in 0..10_000 {
            abouts.share(About::new(&format!("reason {number}"), ""));
        }
        assert!(
            abouts.without_keys.known.len() <= FEW + 1,
            "{} are known, though one is used",
            abouts.without_keys.known.len()
        );
        assert!(Arc::ptr_eq(&first, &abouts.share(About::new("why", "g"))), "what is used stays");
    }

    #[test]
    fn a_grant_counts_until_the_route_changes() {
        let mut region = Region::new(Epoch(1), 5, 0, Arc::default());
        let now = BootTime::from_millis(1_000);
        assert_eq!(region.own_grant(), None);
        region.grant(now);
        assert_eq!(region.own_grant(), Some(now));
        let raised = region.under(Epoch(2), 6);
        assert_eq!((raised.epoch, raised.revision, raised.own_grant()), (Epoch(2), 6, None));
    }
}
