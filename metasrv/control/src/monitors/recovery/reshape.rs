//! Changes the routes that a restore has marked to the ranges that their storage has, and clears the marks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::grant::Reported;
use metasrv_core::guard::Rule;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::recovery::{Candidate, Claim, Doubt, Listed, Owner, Part, Span, Step, doubts, plan, steps};
use metasrv_core::served::DurableState;
use metasrv_proto::admin::{KeyRange, RegionPart, StoredEvent};
use metasrv_store::schema::event;
use metasrv_store::schema::region::{Region, SharedAttributes};

use super::plan::{describe_range, ranges};
use super::reroute::ANY_EPOCH;
use crate::context::storage_calls::StorageListing;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{Leader, RelocateError, RouteEdit};

/// A route that a restore has marked.
#[derive(Clone)]
pub struct MarkedRoute {
    pub node: NodeKey,
    pub id: RegionId,
    pub region: Region,
    pub range: KeyRange,
}

impl MarkedRoute {
    /// Returns the name of the region's keyspace.
    fn keyspace(&self) -> &str {
        self.region.group().map_or("", |group| group)
    }

    fn change(&mut self, change: impl FnOnce(SharedAttributes) -> SharedAttributes) {
        self.region =
            self.region.with_attributes(self.region.attributes.with_common(change).with_range(&self.range));
    }

    /// Names the route's keys and keyspace.
    pub fn describe(&self) -> String {
        format!("{} in keyspace {}", describe_range(&self.range), self.keyspace())
    }

    fn candidate(&self, Evidence { listing, is_rolled_back, .. }: &Evidence<'_>) -> Candidate {
        let about = &self.region.attributes;
        // The route of an earlier release has no served state. But the leader that finds a rollback may itself have just
        // created the region.
        let has_opened = about.served.is_some() || (about.takes_over.is_none() && !is_rolled_back);
        let listed = listing.get(&self.id).map(|stored| Listed {
            epoch: Epoch(stored.storage_epoch),
            recorded: stored.stored_ranges.iter().map(|range| Epoch(range.epoch)).max(),
            has_unrecorded_writes: stored.unrecorded_writes,
        });
        let is_expected = has_opened && about.loss_accepted < about.restored;
        Candidate {
            region: self.id,
            saved: about.restored,
            is_first: self.range.start.is_empty(),
            is_expected,
            listed,
        }
    }

    fn edit(&self, route: Option<Region>) -> RouteEdit {
        RouteEdit { node: self.node, region: self.id, revision: self.region.revision, route }
    }
}

/// Returns all marked routes, by the id of the storage that has their data.
pub fn marked_routes(leader: &Leader) -> BTreeMap<Arc<str>, Vec<MarkedRoute>> {
    let mut marked: BTreeMap<Arc<str>, Vec<MarkedRoute>> = BTreeMap::new();
    for entry in leader.nodes().iter() {
        for (id, region) in entry.regions.iter().filter(|(_, region)| region.awaits_recovery()) {
            let Some(range) = region.range() else { continue };
            let route =
                MarkedRoute { node: *entry.key(), id: *id, region: region.clone(), range: range.unpack() };
            let storage = region.attributes.storage.as_ref().unwrap_or(entry.storage.id());
            marked.entry(Arc::clone(storage)).or_default().push(route);
        }
    }
    marked
}

/// The routes of a storage after they were changed. All are still marked.
pub struct ReshapedRoutes {
    /// Routes that can be released.
    pub ready: Vec<MarkedRoute>,
    /// Routes that must wait for an operator, each with the reason.
    pub held: Vec<(MarkedRoute, String)>,
    /// The highest epoch in the storage or in these routes.
    epoch: Epoch,
}

impl ReshapedRoutes {
    /// Returns an epoch that no region of this storage has had.
    pub fn next_epoch(&mut self) -> Epoch {
        self.epoch = self.epoch.next();
        self.epoch
    }
}

/// Returns the recorded ranges by keyspace.
fn stored_claims(listing: &StorageListing) -> BTreeMap<u64, Vec<Claim>> {
    let mut stored: BTreeMap<u64, Vec<Claim>> = BTreeMap::new();
    for (id, epoch, range) in ranges(listing).filter(|_| Rule::RestoreAdoptsRanges.is_enabled()) {
        stored.entry(range.keyspace_id).or_default().push(Claim::new(
            id,
            epoch,
            Span::new(&range.start, &range.end),
        ));
    }
    stored
}

/// The listing of one storage and the operator's confirmations, against which restored routes are checked.
pub struct Evidence<'a> {
    pub listing: &'a StorageListing,
    /// Whether the storage has a region without ranges that is newer than the snapshot. A split may have created it.
    pub has_stray: bool,
    /// Whether a rollback has marked the routes.
    pub is_rolled_back: bool,
    /// Returns whether an operator has agreed to serve what the storage has, so that the route is never held.
    pub is_confirmed: &'a (dyn Fn(&MarkedRoute) -> bool + Sync),
}

/// Gives the marked routes of one storage the ranges that its listing shows.
pub async fn reshape(
    leader: &Leader,
    routes: Vec<MarkedRoute>,
    evidence: &Evidence<'_>,
) -> Result<ReshapedRoutes, RelocateError> {
    let listing = evidence.listing;
    // If the store was lost twice, the storage has ids and epochs above the floors of the restore.
    let last_listed = listing.keys().next_back().map_or(0, |last| last.0);
    leader.routes().reserve_region_ids(last_listed, 0).await?;
    let epochs = listing.values().map(|stored| Epoch(stored.storage_epoch));
    let epoch = epochs.chain(routes.iter().map(|route| route.region.epoch)).max().unwrap_or_default();
    let mut reshaped = ReshapedRoutes { ready: Vec::new(), held: Vec::new(), epoch };
    let mut stored = stored_claims(listing);
    let mut keyspaces: BTreeMap<u64, KeyspaceRoutes> = BTreeMap::new();
    for route in routes {
        keyspaces.entry(route.range.keyspace_id).or_default().insert(route.range.start.clone(), route);
    }
    for (keyspace, division) in keyspaces {
        let stored = stored.remove(&keyspace).unwrap_or_default();
        reshape_keyspace(leader, division, &stored, evidence, &mut reshaped).await?;
    }
    Ok(reshaped)
}

/// The marked routes of one keyspace, by their first keys.
type KeyspaceRoutes = BTreeMap<Vec<u8>, MarkedRoute>;

async fn reshape_keyspace(
    leader: &Leader,
    mut division: KeyspaceRoutes,
    stored: &[Claim],
    evidence: &Evidence<'_>,
    reshaped: &mut ReshapedRoutes,
) -> Result<(), RelocateError> {
    let claim = |route: &MarkedRoute| {
        Claim::new(
            route.id,
            route.region.attributes.restored,
            Span::new(&route.range.start, &route.range.end),
        )
    };
    let parts = plan(&division.values().map(claim).collect::<Vec<_>>(), stored);
    let from: BTreeMap<Vec<u8>, RegionId> =
        division.iter().map(|(start, it)| (start.clone(), it.id)).collect();
    let mut to = BTreeMap::new();
    for Part { span, owner, .. } in &parts {
        // A region that was created for held keys in an earlier round has the source in its take-over.
        let takes_them = |route: &&MarkedRoute| {
            let takes_over = route.region.attributes.takes_over.as_ref();
            takes_over.is_some_and(|part| part.region_id == owner.source().0)
                && stored.iter().all(|claim| claim.region != route.id)
        };
        let region =
            match owner.region().or_else(|| division.get(&span.start).filter(takes_them).map(|it| it.id)) {
                Some(region) => region,
                None => RegionId(leader.routes().reserve_region_ids(0, 1).await?.saturating_add(1)),
            };
        to.insert(span.start.clone(), region);
    }
    // A step changes at most two routes.
    for batch in steps(&from, &to).chunks(leader.writer().batch_size() / 2) {
        commit_steps(leader, &mut division, batch, reshaped.next_epoch()).await?;
    }
    let has_unknown_taker = evidence.has_stray || parts.iter().any(|part| part.owner.region().is_none());
    let mut chosen = Vec::new();
    for Part { span, owner, .. } in parts {
        let Some(mut route) = division.remove(&span.start) else { continue };
        match owner {
            Owner::Stored(_) => route.change(|common| SharedAttributes { takes_over: None, ..common }),
            Owner::Saved(_) if lacks_split(&route, evidence.listing, stored) => {
                let served = Some(DurableState::new(ANY_EPOCH, 0));
                route.change(|common| SharedAttributes { served, ..common });
            }
            Owner::Saved(_) => {}
            given_up => {
                // The region takes its keys over from their last owner when it is released.
                let source = given_up.source();
                let takes_over = Some(Arc::new(part_of(&route, source, stored)));
                route.change(|common| SharedAttributes { takes_over, ..common });
                if !(evidence.is_confirmed)(&route) {
                    let why = format!(
                        "region {source} gave up {} after the snapshot, but no region in the storage took them over. \
                         Either the split did not finish, or the new region is missing from the storage",
                        route.describe()
                    );
                    reshaped.held.push((route, why));
                    continue;
                }
            }
        }
        chosen.push(route);
    }
    let candidates: Vec<Candidate> = chosen.iter().map(|route| route.candidate(evidence)).collect();
    for (route, doubt) in chosen.into_iter().zip(doubts(&candidates, has_unknown_taker)) {
        match doubt.filter(|_| !(evidence.is_confirmed)(&route)) {
            Some(doubt) => {
                let why = explain(&route, doubt);
                reshaped.held.push((route, why));
            }
            None => reshaped.ready.push(route),
        }
    }
    Ok(())
}

fn explain(route: &MarkedRoute, doubt: Doubt) -> String {
    let id = route.id;
    unchecked_reason(
        route,
        &match doubt {
            Doubt::Missing => format!("the storage does not list region {id}"),
            Doubt::Unrecorded(other) => {
                format!("the storage has not recorded the latest range of region {other}")
            }
            Doubt::Fenced => {
                format!("the storage does not show what has fenced region {id}")
            }
        },
    )
}

/// Returns the reason for the hold of a route that cannot be checked, because of `cause`.
pub fn unchecked_reason(route: &MarkedRoute, cause: &str) -> String {
    format!("{cause}, so a split or merge after the snapshot may have moved {}", route.describe())
}

/// Returns whether the storage is from before the split that created a region of the snapshot. The route of a released
/// version has no served state that would show this.
fn lacks_split(route: &MarkedRoute, listing: &StorageListing, stored: &[Claim]) -> bool {
    let (about, start) = (&route.region.attributes, &route.range.start);
    let has_start = |span: &Span| span.start <= *start && (span.end.is_empty() || *start < span.end);
    about.served.is_none()
        && about.takes_over.is_none()
        && !listing.contains_key(&route.id)
        && stored.iter().any(|claim| has_start(&claim.span))
}

/// Returns the take-over by which a region gets its keys from `source`.
fn part_of(route: &MarkedRoute, source: RegionId, stored: &[Claim]) -> RegionPart {
    let newest = stored.iter().filter(|claim| claim.region == source).map(|claim| claim.epoch.0).max();
    RegionPart { region_id: source.0, epoch: newest.unwrap_or(1), range: Some(route.range.clone()) }
}

/// Applies steps to the division and to the store, in one transaction.
async fn commit_steps(
    leader: &Leader,
    division: &mut KeyspaceRoutes,
    steps: &[Step],
    epoch: Epoch,
) -> Result<(), RelocateError> {
    let (mut changed, mut ended) = (BTreeSet::new(), Vec::new());
    for step in steps {
        match step {
            Step::Insert(start, id) => {
                let Some((_, cut)) = division.range_mut(..=start.clone()).next_back() else { continue };
                let region = Region::new(epoch, 0, wall_clock_ms(), Arc::clone(&cut.region.attributes));
                let range = KeyRange { start: start.clone(), ..cut.range.clone() };
                let mut new = MarkedRoute { node: cut.node, id: *id, region, range };
                // The origin of the bound is unknown. Keep it, because sharding by load must not remove a
                // bound that an operator has set.
                new.change(|common| SharedAttributes {
                    takes_over: None,
                    bound_is_kept: true,
                    served: None,
                    source_served: None,
                    ..common
                });
                if cut.range.start != *start {
                    cut.range.end.clone_from(start);
                    changed.insert(cut.range.start.clone());
                }
                ended.extend(division.insert(start.clone(), new));
                changed.insert(start.clone());
            }
            Step::Remove(start) => {
                let Some(gone) = division.remove(start) else { continue };
                if let Some((_, left)) = division.range_mut(..start.clone()).next_back() {
                    left.range.end.clone_from(&gone.range.end);
                    changed.insert(left.range.start.clone());
                }
                ended.push(gone);
            }
            _ => {}
        }
    }
    let why = "the storage has other ranges than the routes";
    let mut edits: Vec<RouteEdit> = ended.iter().map(|route| route.edit(None)).collect();
    let dropped = |route: &MarkedRoute| event::region_dropped(&route.node, route.id, route.region.epoch, why);
    let mut events: Vec<StoredEvent> = ended.iter().map(dropped).collect();
    for start in &changed {
        let Some(route) = division.get_mut(start) else { continue };
        route.change(|common| SharedAttributes { takes_over: None, ..common });
        edits.push(route.edit(Some(route.region.with_epoch(epoch, 0))));
        let why = format!("{}: {why}", route.describe());
        events.push(event::region_recovered(&route.node, route.id, epoch, &why));
    }
    leader.routes().edit_routes(&edits, events).await?;
    for start in &changed {
        let Some(route) = division.get_mut(start) else { continue };
        let stored = leader.nodes().get(&route.node).and_then(|entry| entry.regions.get(&route.id).cloned());
        route.region = stored.ok_or(RelocateError::Moved(route.id))?;
    }
    Ok(())
}

/// Keeps these routes marked until an operator confirms them. A route is written only if it must then open with other
/// attributes than it has.
pub async fn hold(
    leader: &Leader,
    routes: Vec<(MarkedRoute, String)>,
    epoch: Epoch,
) -> Result<(), RelocateError> {
    let is_changed = |(route, _): &&(MarkedRoute, String)| {
        leader.nodes().find_route(route.id).is_some_and(|(_, it)| it.attributes != route.region.attributes)
    };
    let (changed, unchanged): (Vec<_>, Vec<_>) = routes.iter().partition(is_changed);
    for (route, why) in unchanged {
        if !leader.recovery().status().held.contains_key(&route.id) {
            let held = event::region_held(&route.node, route.id, route.region.epoch, why);
            leader.writer().queue_rate_limited(held, leader.clock().now());
        }
    }
    for batch in changed.chunks(leader.writer().batch_size()) {
        let (mut edits, mut events) = (Vec::with_capacity(batch.len()), Vec::with_capacity(batch.len()));
        for (route, why) in batch {
            let epoch = epoch.max(route.region.epoch.next());
            edits.push(route.edit(Some(route.region.with_epoch(epoch, 0))));
            events.push(event::region_held(&route.node, route.id, epoch, why));
        }
        leader.routes().edit_routes(&edits, events).await?;
    }
    leader.recovery().status().held.extend(routes.into_iter().map(|(route, why)| (route.id, why)));
    Ok(())
}

/// Clears the marks of these routes, raises their epochs to at least `epoch`, and instructs their datanodes
/// to open them.
pub async fn release(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    routes: Vec<MarkedRoute>,
    epoch: Epoch,
) -> Result<(), RelocateError> {
    clear_marks(leader, mailbox, routes, epoch, |_, released| released).await
}

/// Like [`release`], for routes that nobody has checked. A storage that has newer ranges can still refuse them.
pub async fn release_unchecked(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    routes: Vec<MarkedRoute>,
) -> Result<(), RelocateError> {
    clear_marks(leader, mailbox, routes, Epoch(0), |route, _| route.range_epoch()).await
}

/// `range_epoch` returns the range epoch of a route, given the epoch with which the route is released.
async fn clear_marks(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    mut routes: Vec<MarkedRoute>,
    epoch: Epoch,
    range_epoch: fn(&Region, Epoch) -> Epoch,
) -> Result<(), RelocateError> {
    for batch in routes.chunks_mut(leader.writer().batch_size()) {
        let (mut edits, mut events) = (Vec::with_capacity(batch.len()), Vec::with_capacity(batch.len()));
        let mut by_node: BTreeMap<NodeKey, Vec<Reported>> = BTreeMap::new();
        for route in batch {
            let epoch = epoch.max(route.region.epoch.next());
            let range_epoch = range_epoch(&route.region, epoch);
            route.change(|common| SharedAttributes { restored: Epoch(0), range_epoch, ..common });
            edits.push(route.edit(Some(route.region.with_epoch(epoch, 0))));
            events.push(event::region_recovered(
                &route.node,
                route.id,
                epoch,
                "released after the comparison with the storage",
            ));
            by_node.entry(route.node).or_default().push(Reported { region: route.id, epoch });
        }
        leader.routes().edit_routes(&edits, events).await?;
        for edit in &edits {
            leader.recovery().status().held.remove(&edit.region);
        }
        for (node, regions) in by_node {
            leader.opener().send_open_instruction(mailbox, &node, &regions);
        }
    }
    Ok(())
}
