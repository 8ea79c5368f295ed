//! Assesses the health of one keyspace, without the faults of other applications.

use std::collections::BTreeSet;

use metasrv_base::conditions::Kind;
use metasrv_core::health_verdict::{Contact, WriterCounts};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::placement::serves;
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;
use metasrv_leader::ControlError;
use metasrv_proto::admin::AssessKeyspaceResponse;
use metasrv_store::schema::region::Region;

use super::assessment;
use super::causes::Scope;
use crate::context::{Context, view};

/// Returns the assessment without the state of failovers, and the pools that hold or name the keyspace.
pub fn assess(
    cx: &Context,
    name: &str,
    now: BootTime,
) -> Result<(AssessKeyspaceResponse, BTreeSet<PoolKey>), ControlError> {
    let leader = &cx.leader;
    let id = leader.keyspaces().ready_keyspaces().iter().find(|(_, it)| it.name == name).map(|(id, _)| *id);
    let is_own = |route: &Region| route.range().is_some_and(|range| Some(range.keyspace_id()) == id);
    let datanodes = || leader.nodes().datanodes();
    let naming = datanodes()
        .filter(|node| !node.labels.keyspaces().is_empty() && serves(node.labels.keyspaces(), name));
    let mut pools: BTreeSet<PoolKey> = naming.map(|node| node.pool(node.key())).collect();
    let (mut census, mut faults, mut scope) = (WriterCounts::default(), Vec::new(), Scope::Datanode);
    for key in datanodes().map(|node| *node.key()).collect::<Vec<NodeKey>>() {
        let restarts = cx.settings.restarts_until(&key, now).is_some();
        let (counted, mut missing, mut has_others) = (census.regions, None, false);
        view::for_each_region(leader, &key, |node, region, route| {
            has_others |= !is_own(route);
            if is_own(route) {
                let writer = leader.leases().writer_of(node, region, now);
                census.count(writer, 1, restarts);
                missing = missing.or(writer.is_missing().then_some(region));
            }
        });
        pools.extend(cx.pool_of(&key).filter(|_| census.regions > counted));
        faults.extend(missing.map(|region| (restarts, key, region)));
        if missing.is_some() && has_others {
            scope = Scope::Region;
        }
    }
    let mut response =
        AssessKeyspaceResponse { regions: census.regions, ..AssessKeyspaceResponse::default() };
    let mut members = BTreeSet::new();
    for node in datanodes().filter(|node| pools.contains(&node.pool(node.key()))) {
        members.insert(node.key().to_string());
        response.nodes += 1;
        response.nodes_connected += u64::from(leader.nodes().contact(&node, now) == Contact::Heard);
    }
    let concerns_keyspace = |subject: &str| match subject.split_once(' ') {
        Some(("keyspace", other)) => other == name,
        Some(("storage", storage)) => pools.iter().any(|pool| pool.storage() == storage),
        Some(("region", region)) => {
            let route = region.parse().ok().and_then(|region| leader.nodes().find_route(RegionId(region)));
            route.is_none_or(|(_, route)| is_own(&route))
        }
        _ => !subject.starts_with("datanode-") || members.contains(subject),
    };
    let conditions =
        leader.metrics().found.current(now).into_iter().filter(|it| concerns_keyspace(&it.subject));
    response.conditions = conditions.map(|it| it.to_wire(now)).collect();
    if id.is_none() && response.conditions.iter().all(|it| it.name != Kind::KeyspaceMissing.name()) {
        return Err(ControlError::NotFound(leader.keyspaces().keyspace_not_found(name)));
    }
    response.assessment = Some(assessment::describe(cx, &census, faults, scope, now));
    Ok((response, pools))
}
