//! `/nodes` and `/series`. Lists come from what the console holds; only the page of one datanode asks the leader.

use metasrv_core::verdict::Verdict;
use metasrv_proto::admin::{
    DrainNodeRequest, FollowerView, ListBusiestRegionsRequest, Node, NodeLoad, StoredRegionStat,
};
use serde_json::{Value, json};

use super::error::Error;
use super::fleet::Entry;
use super::query::Query;
use super::view::View;
use super::watcher::in_time;
use super::{Console, locked, merged};
use crate::report::node::NodeRow;
use crate::report::text::{Moment, unless_zero};
use crate::words::counted;

/// `/nodes`.
pub fn list(view: &View, query: &Query) -> Result<Value, Error> {
    let health = query.words("health", &["alive", "suspect", "lost"])?;
    let states =
        query.words("state", &["alive", "awaited", "silent", "lost", "stopped", "restarting", "unknown"])?;
    let roles = query.words("role", &["datanode", "frontend", "flownode"])?;
    let among = |words: &[&str], word: &str| words.is_empty() || words.contains(&word);
    let is_wanted = |Entry { node, state, .. }: &Entry<'_>| {
        let labels = [&node.host, &node.hostname, &node.addr, &node.zone];
        among(&health, &node.health)
            && among(&states, &state.state)
            && among(&roles, &node.role)
            && query.text("zone").is_none_or(|zone| zone == node.zone)
            && query.text("find").is_none_or(|text| labels.iter().any(|label| label.contains(text)))
    };
    let known = view.known.as_ref().ok_or_else(|| view.no_leader())?;
    let mut entries: Vec<_> = known.fleet.entries().filter(is_wanted).collect();
    if query.words("order", &["id", "worst"])? == ["worst"] {
        entries.sort_by_key(Entry::rank);
    }
    query.page(entries, |entry| row(view, entry))
}

/// The object of `metactl node list`, and how the node is. Without a leader it has an age, and no health or load.
fn row(view: &View, Entry { node, state, load }: Entry<'_>) -> Value {
    let old = view.known.as_ref().filter(|_| view.current().is_none()).map(|known| FollowerView {
        revision: known.follower.map_or(0, |follower| follower.revision),
        as_of_ms_ago: view.now_ms().saturating_sub(known.at_ms),
    });
    let NodeLoad { rcus_per_second, wcus_per_second, approximate_bytes, .. } =
        if old.is_none() { *load } else { NodeLoad::default() };
    let last_activity_ms = load.last_activity_ms;
    let mut row = NodeRow::of(
        Node { last_activity_ms, rcus_per_second, wcus_per_second, approximate_bytes, ..node.clone() },
        old,
    );
    row.persisted_stats = None;
    merged(
        row,
        json!({
            "state": state.state,
            "silent_since": Moment(state.silent_since_ms),
            "failure": state.failure,
            "revision": old.and_then(|old| unless_zero(old.revision)),
        }),
    )
}

/// A datanode by its id.
pub fn find(view: &View, cluster: u64, id: u64) -> Result<Entry<'_>, Error> {
    view.datanodes().find(|entry| entry.key() == ("datanode", cluster, id)).ok_or_else(|| match view.known {
        Some(_) => Error::not_found(format!("metasrv knows no datanode {id}")).typing("metactl node list"),
        None => view.no_leader(),
    })
}

/// `/nodes/ID`: with whether it may be stopped, and its busiest regions.
pub async fn show(view: &View, node_id: u64, query: &Query) -> Result<Value, Error> {
    let cluster_id = query.number("cluster")?.unwrap_or(0);
    let entry = find(view, cluster_id, node_id)?;
    let busiest = async {
        let mut replica = view.current().and(view.nearest().ok())?.overview();
        let answer =
            in_time(replica.list_busiest_regions(ListBusiestRegionsRequest { cluster_id, node_id })).await;
        Some(answer.ok()?.into_inner())
    };
    let (may_stop, busiest) = tokio::join!(may_stop(view, entry.node), busiest);
    let region = |it: &StoredRegionStat| {
        json!({
            "region_id": it.region_id,
            "rcus": it.rcus,
            "wcus": it.wcus,
            "approximate_bytes": it.approximate_bytes,
        })
    };
    let more = json!({
        "may_stop": may_stop.is_ok(),
        "may_stop_why": may_stop.unwrap_or_else(|error| error.message),
        "busiest": busiest.as_ref().map(|it| it.regions.iter().map(region).collect::<Value>()),
        "busiest_at": busiest.map(|it| Moment(it.at_ms)),
    });
    Ok(merged(row(view, entry), more))
}

/// Why a datanode may be stopped, or what is missing: every region has a confirmed writer, and each of its own has somewhere to go.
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
        0 => return Ok("it has no regions".to_owned()),
        _ => in_time(leader.operations().drain_node(request)).await?.into_inner(),
    };
    match plan.stuck.first() {
        Some(first) => Err(Error::refused(format!(
            "{} would find no place: {}",
            counted(plan.stuck.len(), "region"),
            first.why
        ))),
        None => Ok(format!(
            "every region has a confirmed writer, and other datanodes can take its {}",
            counted(node.regions, "region")
        )),
    }
}

/// `/series`.
pub fn series(console: &Console, view: &View, query: &Query) -> Result<Value, Error> {
    let cluster = query.number("cluster")?.unwrap_or(0);
    match query.number("node")? {
        Some(id) => find(view, cluster, id).map(|_| locked(&console.series).of_node(cluster, id)),
        None => Ok(locked(&console.series).of_cluster()),
    }
}
