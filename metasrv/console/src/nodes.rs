//! Handlers of `/nodes` and `/series`. Lists are served from the console's cache; only the details of a
//! single datanode query the cluster.

use metasrv_base::format::{format_count, short_name, unknown_id, unknown_name};
use metasrv_core::health_verdict::Verdict;
use metasrv_proto::admin::{
    Cause, DrainNodeRequest, FollowerView, ListBusiestRegionsRequest, ListHotRegionsRequest, Node, NodeLoad,
    StoredRegionStat,
};
use metasrv_report::hot_keys::HotRegionRow;
use metasrv_report::node::{NodeRow, describe_port_probe, fault_name, name_of};
use metasrv_report::text::{Timestamp, unless_zero};
use metasrv_report::{cure, verdict};
use serde_json::{Value, json};

use super::error::Error;
use super::fleet::Entry;
use super::hot_regions;
use super::json::merge_json;
use super::query::Query;
use super::state::Console;
use super::view::View;
use super::watcher::with_timeout;

/// Handles `GET /nodes`.
pub fn list(view: &View, query: &Query) -> Result<Value, Error> {
    let health = query.words("health", &["alive", "suspect", "lost"])?;
    let states =
        query.words("state", &["alive", "awaited", "silent", "lost", "stopped", "restarting", "unknown"])?;
    let roles = query.words("role", &["datanode", "frontend", "flownode"])?;
    let among = |words: &[&str], word: &str| words.is_empty() || words.contains(&word);
    let is_wanted = |Entry { node, state, .. }: &Entry<'_>| {
        among(&health, &node.health)
            && among(&states, &state.state)
            && among(&roles, &node.role)
            && query.text("zone").is_none_or(|zone| zone == node.zone)
            && query.text("find").is_none_or(|text| has_label(node, text))
    };
    let known = view.cached_fleet.as_ref().ok_or_else(|| view.no_leader())?;
    let mut entries: Vec<_> = known.fleet.entries().filter(is_wanted).collect();
    if query.words("order", &["id", "worst"])? == ["worst"] {
        entries.sort_by_key(Entry::rank);
    }
    let zones = || known.fleet.entries().map(|entry| entry.node.zone.as_str());
    let unknown_zone = query.text("zone").filter(|wanted| zones().all(|zone| zone != *wanted));
    let notice = unknown_zone.map(|wanted| unknown_name("zone", wanted, zones()));
    let notice = notice.or_else(|| {
        let text = query
            .text("find")
            .filter(|text| !known.fleet.entries().any(|entry| has_label(entry.node, text)))?;
        Some(unknown_name("host", text, known.fleet.entries().map(Entry::host)))
    });
    Ok(merge_json(query.page(entries, |entry| row(view, entry))?, json!({ "notice": notice })))
}

fn has_label(node: &Node, text: &str) -> bool {
    [&node.host, &node.hostname, &node.addr, &node.zone].iter().any(|label| label.contains(text))
        || name_of(node).is_some_and(|name| short_name(&name, node.node_id).contains(text))
}

/// Builds a node's JSON as in `metactl node list`, plus its liveness state. Without a leader, the row has the
/// age of the data instead of health and load.
fn row(view: &View, Entry { node, state, load }: Entry<'_>) -> Value {
    let old =
        view.cached_fleet.as_ref().filter(|_| view.current_fleet().is_none()).map(|known| FollowerView {
            revision: known.follower.map_or(0, |follower| follower.revision),
            as_of_ms_ago: view.now_ms().saturating_sub(known.at_ms),
        });
    let NodeLoad { rcus_per_second, wcus_per_second, approximate_bytes, follower_lag_ms, .. } =
        if old.is_none() { *load } else { NodeLoad::default() };
    let last_activity_ms = load.last_activity_ms;
    let mut row = NodeRow::from_node(
        Node {
            last_activity_ms,
            rcus_per_second,
            wcus_per_second,
            approximate_bytes,
            follower_lag_ms,
            ..node.clone()
        },
        old,
    );
    row.persisted_stats = None;
    merge_json(
        row,
        json!({
            "state": state.state,
            "silent_since": Timestamp(state.silent_since_ms),
            "failure": state.failure,
            "fault": fault_name(node).filter(|_| old.is_none()),
            "revision": old.and_then(|old| unless_zero(old.revision)),
        }),
    )
}

/// Looks up a datanode by cluster id and node id.
pub fn find(view: &View, cluster: u64, id: u64) -> Result<Entry<'_>, Error> {
    view.datanodes().find(|entry| entry.key() == ("datanode", cluster, id)).ok_or_else(|| {
        match view.cached_fleet {
            Some(_) => {
                let existing = view.datanodes().filter(|entry| entry.node.cluster_id == cluster);
                Error::not_found(unknown_id("datanode", id, existing.map(|entry| entry.node.node_id)))
                    .with_command("metactl node list")
            }
            None => view.no_leader(),
        }
    })
}

/// Handles `GET /nodes/ID`. The response includes whether the datanode is safe to stop, and its busiest
/// regions.
pub async fn show(view: &View, node_id: u64, query: &Query) -> Result<Value, Error> {
    let cluster_id = query.number("cluster")?.unwrap_or(0);
    let entry = find(view, cluster_id, node_id)?;
    let busiest = async {
        let mut replica = view.current_fleet().and(view.nearest().ok())?.overview();
        let answer =
            with_timeout(replica.list_busiest_regions(ListBusiestRegionsRequest { cluster_id, node_id }))
                .await;
        Some(answer.ok()?.into_inner())
    };
    let of_node = ListHotRegionsRequest { node_id: Some(node_id), cluster_id, ..Default::default() };
    let (may_stop, busiest, hot) =
        tokio::join!(may_stop(view, entry.node), busiest, hot_regions::list(view, of_node));
    let region = |it: &StoredRegionStat| {
        json!({
            "region_id": it.region_id,
            "rcus": it.rcus,
            "wcus": it.wcus,
            "approximate_bytes": it.approximate_bytes,
        })
    };
    let causes = verdict::cause_rows(causes_of(view, node_id));
    let probe =
        view.current_fleet().and(describe_port_probe(&entry.node.port_probe, name_of(entry.node).is_some()));
    let more = json!({
        "port_probe_meaning": probe.as_ref().map(|probe| probe.meaning),
        "port_probe_advice": probe.as_ref().and_then(|probe| probe.advice),
        "cure": cure::choose(&causes),
        "causes": causes,
        "may_stop": may_stop.is_ok(),
        "may_stop_why": may_stop.unwrap_or_else(|error| error.message),
        "hot_regions": hot.map(|hot| hot.into_iter().map(HotRegionRow::from).collect::<Vec<_>>()),
        "busiest": busiest.as_ref().map(|it| it.regions.iter().map(region).collect::<Value>()),
        "busiest_at": busiest.map(|it| Timestamp(it.at_ms)),
    });
    Ok(merge_json(row(view, entry), more))
}

/// Returns the causes of the verdict that name a datanode, along with the causes that name no datanode, such as
/// paused failovers. Returns nothing if no cause names the datanode.
fn causes_of(view: &View, node_id: u64) -> Vec<Cause> {
    let is_named = |cause: &Cause| cause.node_id == node_id || cause.node_ids.contains(&node_id);
    let mut causes = verdict::assess_cluster(&view.survey).causes;
    let is_affected = causes.iter().any(is_named);
    causes.retain(|cause| is_affected && (is_named(cause) || cause.node_id == 0));
    causes
}

/// Checks that a datanode is safe to stop: every region has a confirmed writer, and other datanodes can take
/// its regions. Both the success value and the error explain the result.
async fn may_stop(view: &View, node: &Node) -> Result<String, Error> {
    let leader = view.leader()?;
    if view.status.verdict != Verdict::Healthy.name() {
        return Err(Error::refused(view.status.summary.as_str()));
    }
    let request = DrainNodeRequest {
        node_id: node.node_id,
        cluster_id: node.cluster_id,
        dry_run: true,
        reason: String::new(),
    };
    let plan = match node.regions {
        0 => return Ok("this datanode has no regions".to_owned()),
        _ => with_timeout(leader.operations().drain_node(request)).await?.into_inner(),
    };
    match plan.stuck.first() {
        Some(first) => Err(Error::refused(format!(
            "no other datanode can take {}: {}",
            format_count(plan.stuck.len(), "region"),
            first.why
        ))),
        None => Ok(format!(
            "every region has a confirmed writer, and other datanodes can take its {}",
            format_count(node.regions, "region")
        )),
    }
}

/// Handles `GET /series`.
pub fn series(console: &Console, view: &View, query: &Query) -> Result<Value, Error> {
    let cluster = query.number("cluster")?.unwrap_or(0);
    match query.node_id("node")? {
        Some(id) => find(view, cluster, id).map(|_| console.series.lock().node_json(cluster, id)),
        None => Ok(console.series.lock().cluster_json()),
    }
}
