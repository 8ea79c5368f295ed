//! Finds the keys of a keyspace that no region of a backup has. This module does no I/O.
//!
//! A bucket does not show why it has no region for some keys. The region may be lost, on another storage, or not opened yet. Only
//! metasrv's [`Routes`] tell these apart, so without them every gap counts as a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use datanode::{Epoch, RegionId};
use metasrv_core::catalog::{Entry, Index};
use metasrv_proto::admin::Region;
use metasrv_proto::key_text::format_bound;

use crate::keys::Span;
use crate::record::Record;

/// The regions of one metasrv installation, as its leader has listed them before a backup.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct Routes {
    /// The installation of that metasrv.
    pub installation: u64,
    /// The `complete_region_id` of the leader's status, which was read before the regions.
    pub complete_up_to: RegionId,
    /// The regions that have a route.
    pub regions: Vec<Region>,
}

impl Routes {
    /// Takes the regions as the leader lists them. A standby's list may be outdated.
    pub fn new(installation: u64, complete_up_to: RegionId, regions: Vec<Region>) -> Routes {
        Routes { installation, complete_up_to, regions }
    }
}

/// Adjacent keys that no region has.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Gap {
    pub keyspace: u64,
    name: Option<String>,
    hashed: bool,
    pub span: Span,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = self.span.to_range(self.keyspace, self.hashed);
        let (from, to) = (format_bound(&range.start, self.hashed), format_bound(&range.end, self.hashed));
        match (range.start.is_empty(), range.end.is_empty()) {
            (true, true) => write!(f, "the keys"),
            (true, false) => write!(f, "the keys below {to}"),
            (false, true) => write!(f, "the keys from {from} on"),
            (false, false) => write!(f, "the keys from {from} to {to}"),
        }?;
        match &self.name {
            Some(name) => write!(f, " of keyspace {name}"),
            None => write!(f, " of the keyspace with the id {}", self.keyspace),
        }
    }
}

#[derive(Default)]
struct Keyspace {
    hashed: bool,
    /// The highest epoch of a range that is not deleted.
    newest: u64,
    /// The highest id of its records.
    last_region: RegionId,
    covered: Vec<Span>,
}

/// The keyspaces that a backup must cover, with the keys that are accounted for.
pub(super) struct Coverage {
    keyspaces: BTreeMap<u64, Keyspace>,
    catalog: Index,
}

impl Coverage {
    pub fn new(records: &BTreeMap<RegionId, Record>, catalog: &[String]) -> Coverage {
        let named = catalog.iter().filter_map(|word| match Entry::parse(word)? {
            Entry::Name(id, _) => Some((id, Keyspace::default())),
            _ => None,
        });
        let mut coverage = Coverage { keyspaces: named.collect(), catalog: Index::new(catalog) };
        records.iter().for_each(|(id, record)| coverage.add_record(*id, record));
        coverage
    }

    /// Counts the keys whose newest values the region may have. A merged region has none, because all its keys are taken.
    ///
    /// A deleted record counts too. Its other keys were dropped, even if the catalog has missed that.
    pub fn add_record(&mut self, id: RegionId, record: &Record) {
        let Some(range) = record.range() else { return };
        let keyspace = self.keyspaces.entry(range.keyspace).or_default();
        (keyspace.hashed, keyspace.last_region) = (range.hashed, keyspace.last_region.max(id));
        if !record.deleted {
            keyspace.newest = keyspace.newest.max(range.epoch);
        }
        keyspace.covered.extend(range.span.subtract(&record.taken));
        keyspace.covered.extend(record.hand_offs.iter().map(|hand_off| hand_off.span.clone()));
    }

    /// Expects the routes for which `is_due` holds, and no others. Forgets the keyspaces that metasrv has dropped.
    pub fn apply_routes(&mut self, routes: &Routes, is_due: impl Fn(&Region) -> bool) {
        let mut routed = BTreeSet::new();
        for (region, range) in routes.regions.iter().filter_map(|it| Some((it, it.range.as_ref()?))) {
            routed.insert(range.keyspace_id);
            let keyspace = self.keyspaces.entry(range.keyspace_id).or_default();
            keyspace.hashed = range.hashed;
            keyspace.covered.extend(Span::from_range(range).filter(|_| !is_due(region)));
        }
        self.keyspaces
            .retain(|id, keyspace| routed.contains(id) || keyspace.last_region > routes.complete_up_to);
    }

    /// Returns the gaps of the keyspaces that are not dropped, in order.
    pub fn gaps(self) -> Vec<Gap> {
        let mut gaps = Vec::new();
        for (id, Keyspace { hashed, newest, mut covered, .. }) in self.keyspaces {
            if self.catalog.is_keyspace_dropped(id, Epoch(newest)) {
                continue;
            }
            let gap = |span| Gap { keyspace: id, name: self.catalog.names(id).last().cloned(), hashed, span };
            let Span { start: mut reached, end } = Span::all();
            covered.sort();
            for span in covered {
                gaps.extend(Span::new(&reached, &span.start).map(gap));
                reached = reached.max(span.end);
            }
            gaps.extend(Span::new(&reached, &end).map(gap));
        }
        gaps
    }
}
