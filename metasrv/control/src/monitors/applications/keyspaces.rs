//! Finds the applications whose keyspace is missing, or has regions on the storage of other datanodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::guard::Rule;
use metasrv_core::time::BootTime;
use metasrv_leader::{KnownKeyspace, Leader};

/// Time after which the regions of a misplaced keyspace are searched again.
const RECHECK_AFTER: Duration = Duration::from_secs(5);

/// The results of earlier checks.
#[derive(Default)]
pub struct KeyspaceCheck {
    /// For each keyspace id, the description of a misplaced region and the time of the search. A keyspace without one
    /// is not searched again, because regions do not leave their storage.
    searched: BTreeMap<u64, Option<(String, BootTime)>>,
    raised: BTreeSet<(Kind, String)>,
}

impl KeyspaceCheck {
    /// Raises a condition for each of `names` that its application cannot serve, and returns the reasons by name.
    pub fn check(
        &mut self,
        leader: &Leader,
        known: &BTreeMap<u64, KnownKeyspace>,
        names: BTreeSet<&str>,
        now: BootTime,
    ) -> BTreeMap<String, String> {
        let is_current = |found: &Option<(String, BootTime)>| {
            found.as_ref().is_none_or(|(_, at)| now.since(*at) < RECHECK_AFTER)
        };
        self.searched.retain(|id, found| known.contains_key(id) && is_current(found));
        let ids: BTreeMap<&str, u64> = known.iter().map(|(id, it)| (it.name.as_str(), *id)).collect();
        let (mut ended, mut problems) = (std::mem::take(&mut self.raised), BTreeMap::new());
        for name in names {
            let (kind, what) = match ids.get(name) {
                // The condition's cure would take the name of a keyspace that is about to return.
                None if leader.recovery().status().pending.is_some() => {
                    problems.insert(
                        name.to_owned(),
                        format!("keyspace {name} waits for `metactl recover` to finish"),
                    );
                    continue;
                }
                None if !Rule::KeyspaceMustExist.is_enabled() => continue,
                None => (Kind::KeyspaceMissing, "does not exist"),
                Some(_) if !Rule::KeyspaceMustBeOwn.is_enabled() => continue,
                Some(id) => match self
                    .searched
                    .entry(*id)
                    .or_insert_with(|| Some((misplaced(leader, name, *id)?, now)))
                {
                    Some((what, _)) => (Kind::KeyspaceMisplaced, what.as_str()),
                    None => continue,
                },
            };
            let condition = (kind, format!("keyspace {name}"));
            leader.metrics().found.raise(
                kind,
                &condition.1,
                &format!("an application needs this keyspace, which {what}"),
                now,
            );
            problems
                .insert(name.to_owned(), format!("keyspace {name} {what}. `metactl status` names the cure"));
            ended.remove(&condition);
            self.raised.insert(condition);
        }
        ended.iter().for_each(|(kind, subject)| leader.metrics().found.clear(*kind, subject));
        problems
    }
}

/// Describes a region of the keyspace that is on a storage whose datanodes are not the application's.
fn misplaced(leader: &Leader, name: &str, id: u64) -> Option<String> {
    let naming = || leader.nodes().iter().filter(|node| node.labels.keyspaces().iter().any(|it| it == name));
    let own: BTreeSet<Arc<str>> = match naming().any(|node| node.is_sidecar(node.key())) {
        true => BTreeSet::from([name.into()]),
        false => naming().map(|node| Arc::clone(node.storage.id())).collect(),
    };
    let is_foreign = |storage: &Arc<str>| !storage.is_empty() && !own.contains(storage);
    leader.nodes().iter().filter(|node| is_foreign(node.storage.id())).find_map(|node| {
        let (region, _) =
            node.regions.iter().find(|(_, it)| it.range().is_some_and(|it| it.keyspace_id() == id))?;
        Some(format!(
            "is on another storage: datanode {} has region {region} in {}",
            node.key().id,
            node.storage.name()
        ))
    })
}
