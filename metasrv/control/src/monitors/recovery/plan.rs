//! Makes the plan of `metactl recover` from the listings of the storages. This module does no I/O.
//!
//! | finding | plan |
//! | --- | --- |
//! | a keyspace or region that only a storage has | bring it back, unless it was dropped |
//! | a storage lacks the state that a region has served | adopt the storage as it is |
//! | no datanode has the storage of some routes, and another storage has their regions | adopt that copy |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_base::format::{format_count, format_list};
use metasrv_core::catalog::{Entry, Index, UNBOUND, drop_epoch};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::keyspace::check_name;
use metasrv_core::recovery::{Claim, Owner, Span, adopts, partition};
use metasrv_leader::ControlError;
use metasrv_proto::admin::{
    KeyRange, Rebuild, RecoverRequest, RecoverResponse, RecoveredKeyspace, RecoveredStorage,
};
use metasrv_proto::key_text::format_bound;

use crate::context::storage_calls::StorageListing;

/// Maximum number of routes with which a keyspace comes back. They share one transaction, so that the keyspace never
/// has a gap. The comparison then splits them further.
pub const MAX_FIRST_ROUTES: usize = 120;

/// Maximum number of regions outside keyspaces in one plan, which is one record. The next plan has the rest.
const MAX_OTHER_REGIONS: usize = 50_000;

/// What one storage holds.
#[derive(Clone, Default, Debug)]
pub struct StorageContent {
    /// Id of the storage.
    pub id: String,
    /// The storage's URL or path. Empty if not reported.
    pub location: String,
    /// Whether the storage is a copy of another one.
    pub is_copy: bool,
    /// The stored regions.
    pub listing: StorageListing,
    /// The entries of the catalog.
    pub catalog: Vec<String>,
}

/// The metadata, read before the storages were listed.
#[derive(Default)]
pub struct Metadata {
    /// Names of the keyspaces by id.
    pub keyspaces: BTreeMap<u64, String>,
    /// The routes.
    pub routes: BTreeMap<RegionId, KnownRoute>,
    /// Ids of the storages that have a live or awaited datanode.
    pub reachable: BTreeSet<Arc<str>>,
    /// A region up to this id that has no route was dropped or merged.
    pub complete_region_id: u64,
}

/// The part of a route that a plan needs.
pub struct KnownRoute {
    /// Id of the storage that holds the region's data.
    pub storage: Arc<str>,
    /// Id of the region's keyspace.
    pub keyspace: Option<u64>,
    /// The route's epoch.
    pub epoch: Epoch,
    /// The newest epoch that the region is known to have served, or 0.
    pub served: Epoch,
    /// Whether an open has found the storage behind.
    pub is_behind: bool,
}

/// The result of planning.
#[derive(Default)]
pub struct Plan {
    /// The plan as the operator sees it.
    pub response: RecoverResponse,
    /// The plan as the leader stores it.
    pub rebuild: Rebuild,
    /// Drops that only the metadata knows, with the storages that lack them.
    pub drops: Vec<(String, Entry)>,
    /// [`Metadata::complete_region_id`], or 0 if a storage may have the regions of another installation.
    complete_region_id: u64,
}

impl Plan {
    /// Returns whether the plan changes anything.
    pub fn has_work(&self) -> bool {
        super::rebuild::is_confirmed(&self.rebuild)
    }
}

/// The ranges of one keyspace in all storages.
#[derive(Default)]
pub struct StoredKeyspace<'a> {
    pub hashed: bool,
    claims: Vec<Claim>,
    /// The storage of each region.
    homes: BTreeMap<RegionId, &'a str>,
    /// Two storages that have the same region.
    copies: Option<[&'a str; 2]>,
}

/// A route with which a keyspace comes back.
pub struct FirstRoute<'a> {
    pub span: Span,
    /// `None` if the keys need a new region.
    pub region: Option<RegionId>,
    pub storage: &'a str,
}

impl<'a> StoredKeyspace<'a> {
    fn newest_epoch(&self) -> Epoch {
        self.claims.iter().map(|claim| claim.epoch).max().unwrap_or_default()
    }

    /// Returns routes that cover all keys. Neighbours on one storage share a route if there are many.
    pub fn first_routes(&self) -> Vec<FirstRoute<'a>> {
        let parts = partition(&self.claims);
        let per_route =
            if parts.len() <= MAX_FIRST_ROUTES { 1 } else { parts.len().div_ceil(MAX_FIRST_ROUTES / 2) };
        let any_home = self.homes.values().next().copied().unwrap_or_default();
        let (mut routes, mut joinable) = (Vec::<FirstRoute>::new(), 0_usize);
        for (span, owner) in parts {
            let region = owner.and_then(Owner::region);
            let storage =
                owner.and_then(|owner| self.homes.get(&owner.source()).copied()).unwrap_or(any_home);
            match routes.last_mut().filter(|last| joinable > 0 && region.is_some() && last.storage == storage)
            {
                Some(last) => (last.span.end, joinable) = (span.end, joinable.saturating_sub(1)),
                None => {
                    joinable = if region.is_some() { per_route.saturating_sub(1) } else { 0 };
                    routes.push(FirstRoute { span, region, storage });
                }
            }
        }
        routes
    }
}

/// Groups the recorded ranges by keyspace.
pub fn stored_keyspaces<'a>(
    contents: impl IntoIterator<Item = &'a StorageContent>,
) -> BTreeMap<u64, StoredKeyspace<'a>> {
    let mut keyspaces: BTreeMap<u64, StoredKeyspace> = BTreeMap::new();
    for content in contents {
        for (id, epoch, range) in ranges(&content.listing) {
            let keyspace = keyspaces.entry(range.keyspace_id).or_default();
            keyspace.hashed = range.hashed;
            keyspace.claims.push(Claim::new(id, epoch, Span::new(&range.start, &range.end)));
            if let Some(other) = keyspace.homes.insert(id, &content.id).filter(|other| *other != content.id) {
                keyspace.copies = Some([other, &content.id]);
            }
        }
    }
    keyspaces
}

/// Returns each recorded range with its region and epoch.
pub fn ranges(listing: &StorageListing) -> impl Iterator<Item = (RegionId, Epoch, &KeyRange)> {
    listing.iter().flat_map(|(id, stored)| {
        stored.stored_ranges.iter().filter_map(|it| Some((*id, Epoch(it.epoch), it.range.as_ref()?)))
    })
}

/// Returns the stored regions that the catalog shows as dropped.
pub fn dropped_regions(listing: &StorageListing, catalog: &Index) -> BTreeSet<RegionId> {
    let mut newest: BTreeMap<u64, Epoch> = BTreeMap::new();
    for (_, epoch, range) in ranges(listing) {
        let known = newest.entry(range.keyspace_id).or_default();
        *known = epoch.max(*known);
    }
    newest.retain(|keyspace, epoch| catalog.is_keyspace_dropped(*keyspace, *epoch));
    let ranged =
        ranges(listing).filter(|(.., range)| newest.contains_key(&range.keyspace_id)).map(|(id, ..)| id);
    let plain =
        listing.iter().filter(|(id, stored)| catalog.is_region_dropped(**id, Epoch(stored.storage_epoch)));
    ranged.chain(plain.map(|(id, _)| *id)).collect()
}

/// Plans the recovery.
///
/// # Errors
/// The request names a keyspace that cannot be brought back, or has an invalid name. Or new regions would open the
/// data of earlier ones.
pub fn plan(
    contents: &[StorageContent],
    known: &Metadata,
    request: &RecoverRequest,
) -> Result<Plan, ControlError> {
    let mut plan = Plan::default();
    plan.rebuild.reason.clone_from(&request.reason);
    plan_adoptions(contents, known, &mut plan);
    plan.complete_region_id = known.complete_region_id;
    for content in contents.iter().filter(|content| content.catalog.iter().any(|word| word == UNBOUND)) {
        refuse_new_regions(content, known)?;
        if !plan.rebuild.adoptions.values().any(|id| *id == content.id) {
            plan.complete_region_id = 0;
        }
    }
    let catalog = Index::new(contents.iter().flat_map(|content| &content.catalog));
    let mut stored = stored_keyspaces(contents);
    check_names(&stored, known, request)?;
    for (id, name) in &known.keyspaces {
        plan.response.keyspaces.push(describe_known(*id, name, stored.remove(id), known, &plan.rebuild));
    }
    let routed: BTreeSet<u64> = known.routes.values().filter_map(|route| route.keyspace).collect();
    let mut missing: Vec<(u64, StoredKeyspace)> =
        stored.into_iter().filter(|(id, _)| !routed.contains(id)).collect();
    // Of two keyspaces with one name, the newer gets it, unless it has another name too.
    missing.sort_by_key(|(id, _)| {
        (!request.names.contains_key(id), catalog.names(*id).len(), std::cmp::Reverse(*id))
    });
    for (id, keyspace) in missing {
        let row = plan_keyspace((id, &keyspace), &catalog, known, request, &mut plan);
        plan.response.keyspaces.push(row);
    }
    plan.response.keyspaces.sort_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
    plan_other_regions(contents, &catalog, known, &mut plan);
    for content in contents {
        let replaces =
            plan.rebuild.adoptions.iter().filter(|(_, to)| **to == content.id).map(|(from, _)| from.clone());
        let (id, location) = (content.id.clone(), content.location.clone());
        plan.response.storages.push(RecoveredStorage { id, location, replaces: replaces.collect() });
        plan.rebuild.storages.push(content.id.clone());
    }
    Ok(plan)
}

/// Fails if regions were created on a storage that has lost the record of its installation. Their ids may be those of
/// stored regions, whose data they would open once the storage is bound.
fn refuse_new_regions(content: &StorageContent, known: &Metadata) -> Result<(), ControlError> {
    let is_new =
        |route: &KnownRoute| *route.storage == content.id && !adopts(route.epoch, route.served.0 != 0);
    let name = |(id, route): (&RegionId, &KnownRoute)| match route
        .keyspace
        .and_then(|id| known.keyspaces.get(&id))
    {
        Some(keyspace) => format!("keyspace {keyspace}"),
        None => format!("region {id}"),
    };
    let new: BTreeSet<String> = known.routes.iter().filter(|(_, route)| is_new(route)).map(name).collect();
    if new.is_empty() {
        return Ok(());
    }
    Err(ControlError::Refused(format!(
        "storage {} has the regions of an earlier installation, and new ones were created on it. These have never \
         opened, and hold no data: {}. Drop them, and run `metactl recover` again",
        content.id,
        format_list(new)
    )))
}

fn check_names(
    stored: &BTreeMap<u64, StoredKeyspace>,
    known: &Metadata,
    request: &RecoverRequest,
) -> Result<(), ControlError> {
    let invalid = |why: String| Err(ControlError::Invalid { field: "names", why });
    for (id, name) in &request.names {
        if let Err(unfit) = check_name(name) {
            return invalid(unfit.to_string());
        }
        match known.keyspaces.get(id) {
            Some(own) if own != name => return invalid(format!("keyspace {id} exists, and is named {own}")),
            None if !stored.contains_key(id) => {
                return invalid(format!(
                    "no storage has a keyspace with the id {id}. `metactl recover --dry-run` lists the ids"
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

fn plan_adoptions(contents: &[StorageContent], known: &Metadata, plan: &mut Plan) {
    let mut by_storage: BTreeMap<&str, Vec<(&RegionId, &KnownRoute)>> = BTreeMap::new();
    for (id, route) in known.routes.iter().filter(|(_, route)| !route.storage.is_empty()) {
        by_storage.entry(&route.storage).or_default().push((id, route));
    }
    for (storage, routes) in &by_storage {
        if let Some(content) = contents.iter().find(|content| content.id == *storage) {
            let epoch = |id| Epoch(content.listing.get(id).map_or(0, |stored| stored.storage_epoch));
            if routes.iter().any(|(id, route)| route.is_behind || epoch(*id) < route.served) {
                plan.rebuild.adoptions.insert(content.id.clone(), content.id.clone());
            }
        } else if !known.reachable.contains(*storage) {
            // A storage that is in use can have leftovers of regions whose loss was accepted.
            let is_free =
                |content: &&StorageContent| content.is_copy || !by_storage.contains_key(content.id.as_str());
            let has_some =
                |content: &&StorageContent| routes.iter().any(|(id, _)| content.listing.contains_key(id));
            let regions = format_count(routes.len(), "region");
            match contents.iter().filter(is_free).filter(has_some).collect::<Vec<_>>()[..] {
                [copy] => drop(plan.rebuild.adoptions.insert((*storage).to_owned(), copy.id.clone())),
                [] => plan.response.warnings.push(format!(
                    "{regions} stay on storage {storage}, which no live datanode has. No other storage has their data"
                )),
                ref copies => plan.response.warnings.push(format!(
                    "{regions} stay on storage {storage}, because datanodes use several copies of it: {}. Stop the \
                     datanodes of all but one",
                    format_list(copies.iter().map(|copy| if copy.location.is_empty() { &copy.id } else { &copy.location }))
                )),
            }
        }
    }
}

fn describe_known(
    id: u64,
    name: &str,
    stored: Option<StoredKeyspace>,
    known: &Metadata,
    rebuild: &Rebuild,
) -> RecoveredKeyspace {
    let routes = || known.routes.values().filter(|route| route.keyspace == Some(id));
    let is_adopted =
        !rebuild.adoptions.is_empty() && routes().any(|it| rebuild.adoptions.contains_key(&*it.storage));
    let stored = stored.unwrap_or_default();
    let parts = partition(&stored.claims);
    let note = match parts.iter().filter(|(_, owner)| owner.is_none()).count() {
        _ if !is_adopted => "",
        _ if stored.claims.is_empty() => "the storage has none of its data, so it starts empty",
        0 => "writes that the storage lacks are given up",
        _ => "writes that the storage lacks are given up, and some ranges start empty",
    };
    RecoveredKeyspace {
        id,
        name: name.to_owned(),
        hashed: stored.hashed,
        regions: parts.iter().filter(|(_, owner)| owner.is_some()).count() as u64,
        action: if is_adopted { "adopt" } else { "keep" }.to_owned(),
        note: note.to_owned(),
    }
}

/// Plans a keyspace that the metadata lacks.
fn plan_keyspace(
    (id, stored): (u64, &StoredKeyspace),
    catalog: &Index,
    known: &Metadata,
    request: &RecoverRequest,
    plan: &mut Plan,
) -> RecoveredKeyspace {
    let (given, parts) = (request.names.get(&id), partition(&stored.claims));
    let names = given.map_or(catalog.names(id), std::slice::from_ref);
    let row = |action: &str, name: Option<&String>, note: String| RecoveredKeyspace {
        id,
        name: name.or(names.first()).cloned().unwrap_or_default(),
        hashed: stored.hashed,
        regions: parts.len() as u64,
        action: action.to_owned(),
        note,
    };
    if given.is_none() && catalog.is_keyspace_dropped(id, stored.newest_epoch()) {
        return row("dropped", None, String::new());
    }
    if given.is_none() && stored.homes.keys().all(|region| region.0 <= plan.complete_region_id) {
        let entry = Entry::KeyspaceDropped(id, drop_epoch(stored.newest_epoch()));
        let storages: BTreeSet<&str> = stored.homes.values().copied().collect();
        plan.drops.extend(storages.into_iter().map(|storage| (storage.to_owned(), entry.clone())));
        return row("dropped", None, String::new());
    }
    let is_free = |name: &&String| {
        !known.keyspaces.values().chain(plan.rebuild.keyspaces.values()).any(|it| it == *name)
    };
    let free: Vec<&String> = names.iter().filter(is_free).collect();
    let gap =
        parts.iter().find(|(_, owner)| owner.is_none()).map(|(span, _)| describe_span(span, stored.hashed));
    let blocked = match (&free[..], stored.copies, &gap) {
        (_, Some([one, other]), _) => {
            format!("the storages {one} and {other} both have it. Stop the datanodes of one")
        }
        ([], ..) if names.is_empty() => format!("the storage does not know its name. Add --name {id}=NAME"),
        ([], ..) => format!("another keyspace has its name. Add --name {id}=NAME"),
        ([_, _, ..], ..) => format!("it has had the names {}. Add --name {id}=NAME", format_list(&free)),
        (.., Some(gap)) if !request.allow_gaps => format!(
            "no storage has {gap}. Start a datanode of each storage, or add --allow-gaps if those keys are lost"
        ),
        _ if stored.homes.keys().any(|region| known.routes.contains_key(region)) => {
            "the ids of its regions are in use again. Restore a newer snapshot, or empty etcd".to_owned()
        }
        _ if stored.first_routes().len() > MAX_FIRST_ROUTES => {
            format!("its keys change their storage more than {MAX_FIRST_ROUTES} times. Restore a snapshot")
        }
        ([name], ..) => {
            plan.rebuild.keyspaces.insert(id, (*name).clone());
            let is_splitting = parts.iter().any(|(_, owner)| matches!(owner, Some(Owner::GivenUpBy(_))));
            let split = is_splitting.then(|| "an unfinished split is completed".to_owned());
            let notes: Vec<String> =
                gap.iter().map(|gap| format!("{gap} start empty")).chain(split).collect();
            return row("recover", Some(name), notes.join("; "));
        }
    };
    row("blocked", None, blocked)
}

fn describe_span(span: &Span, hashed: bool) -> String {
    let (from, to) = (format_bound(&span.start, hashed), format_bound(&span.end, hashed));
    match (span.start.is_empty(), span.end.is_empty()) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("the keys below {to}"),
        (false, true) => format!("the keys from {from} on"),
        (false, false) => format!("the keys from {from} to {to}"),
    }
}

/// Names the keys of a range.
pub fn describe_range(range: &KeyRange) -> String {
    describe_span(&Span::new(&range.start, &range.end), range.hashed)
}

/// Plans the regions that belong to no keyspace and have data.
fn plan_other_regions(contents: &[StorageContent], catalog: &Index, known: &Metadata, plan: &mut Plan) {
    let mut homes: BTreeMap<RegionId, usize> = BTreeMap::new();
    for content in contents {
        let plain =
            content.listing.iter().filter(|(_, it)| it.stored_ranges.is_empty() && it.unrecorded_writes);
        for (id, stored) in plain.filter(|(id, _)| !known.routes.contains_key(id)) {
            let epoch = Epoch(stored.storage_epoch);
            if catalog.is_region_dropped(*id, epoch) {
                continue;
            }
            if id.0 <= plan.complete_region_id {
                plan.drops.push((content.id.clone(), Entry::RegionDropped(*id, drop_epoch(epoch))));
            } else {
                let count = homes.entry(*id).or_default();
                *count = count.saturating_add(1);
            }
        }
    }
    let copied: Vec<RegionId> =
        homes.iter().filter(|(_, storages)| **storages > 1).map(|(id, _)| *id).collect();
    homes.retain(|_, storages| *storages == 1);
    if let Some(first) = copied.first() {
        let regions = format_count(copied.len(), "region");
        plan.response.warnings.push(format!(
            "several storages have {regions}, such as region {first}. Stop the datanodes of all but one of those storages"
        ));
    }
    if homes.len() > MAX_OTHER_REGIONS {
        plan.response
            .warnings
            .push("more regions are left than one plan holds. Run the command again".to_owned());
    }
    plan.rebuild.region_ids = homes.keys().take(MAX_OTHER_REGIONS).map(|id| id.0).collect();
    plan.response.other_regions = plan.rebuild.region_ids.len() as u64;
}

#[cfg(test)]
mod tests;
