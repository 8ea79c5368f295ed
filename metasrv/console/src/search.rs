//! Handler of `/search`. Finds regions, datanodes, keyspaces, replicas, and the region that owns a key.

use futures_util::future::join_all;
use metasrv_base::format::short_name;
use metasrv_proto::admin::{FindRegionsRequest, ListKeyspacesRequest, LocateRequest};
use metasrv_proto::key_text::format_key;
use metasrv_report::node::name_of;
use metasrv_settings::value;
use serde_json::{Value, json};

use super::error::Error;
use super::fleet::Entry;
use super::json::merge_json;
use super::query::{Query, parse_region_id};
use super::regions;
use super::view::View;
use super::watcher::with_timeout;

/// Maximum number of matches of each kind, and of keyspaces in which a key is located.
const MAX_MATCHES: usize = 20;

/// Handles `GET /search`. With `keyspace`, only locates the text as a key of that keyspace.
pub async fn search(view: &View, query: &Query) -> Result<Value, Error> {
    let text = query.text("q").filter(|text| !text.is_empty());
    let text = text.ok_or_else(|| Error::invalid_field("q", "enter the text to search for"))?;
    if let Some(keyspace) = query.text("keyspace") {
        let key = value::key(text).map_err(|why| Error::invalid_value("q", text, "key", &why))?;
        return Ok(json!({ "items": [locate(view, keyspace, &key).await?], "notice": null }));
    }
    let (region, keyspaces) = tokio::join!(find_region(view, text), find_in_keyspaces(view, text));
    let mut items = Vec::from_iter(region);
    items.extend(find_datanodes(view, text));
    items.extend(find_replicas(view, text));
    let (in_keyspaces, notice) = keyspaces.unwrap_or_else(|error| {
        (Vec::new(), Some(format!("keyspaces and keys were not searched: {}", error.message)))
    });
    items.extend(in_keyspaces);
    Ok(json!({ "items": items, "notice": notice }))
}

/// Returns whether `name` contains `text`, ignoring case.
fn contains(name: &str, text: &str) -> bool {
    name.to_lowercase().contains(&text.to_lowercase())
}

async fn find_region(view: &View, text: &str) -> Option<Value> {
    let region_ids = vec![parse_region_id("q", text).ok()?];
    let wanted = FindRegionsRequest { region_ids, ..FindRegionsRequest::default() };
    let region = regions::find(view, wanted, 1).await.ok()?.0.pop()?;
    Some(json!({ "kind": "region", "exact": true, "region_id": region.region_id }))
}

fn find_datanodes(view: &View, text: &str) -> Vec<Value> {
    let id = value::node_in_cluster(text).ok();
    let is_named = |Entry { node, .. }: &Entry<'_>| {
        id.is_some_and(|(id, cluster)| id == node.node_id && cluster.is_none_or(|it| it == node.cluster_id))
    };
    let has_label = |Entry { node, .. }: &Entry<'_>| {
        [&node.host, &node.hostname, &node.addr, &node.zone].iter().any(|label| contains(label, text))
            || name_of(node).is_some_and(|name| contains(&short_name(&name, node.node_id), text))
    };
    let labelled = view.datanodes().filter(|entry| !is_named(entry) && has_label(entry));
    let item = |entry: Entry<'_>| {
        json!({
            "kind": "datanode",
            "exact": is_named(&entry),
            "node_id": entry.node.node_id,
            "cluster_id": entry.node.cluster_id,
            "host": entry.host(),
            "addr": entry.node.addr,
            "zone": entry.node.zone,
        })
    };
    view.datanodes().filter(is_named).chain(labelled).take(MAX_MATCHES).map(item).collect()
}

fn find_replicas(view: &View, text: &str) -> Vec<Value> {
    let matches = view.members.iter().filter_map(|member| {
        let labels = [member.name.as_deref().unwrap_or_default(), &member.addr];
        let found = json!({ "kind": "replica", "exact": labels.contains(&text) });
        labels.iter().any(|label| contains(label, text)).then(|| merge_json(member, found))
    });
    matches.collect()
}

/// Returns the keyspaces whose name contains `text`, and the region that owns `text` as a key in each
/// keyspace. The second value is a notice if some keyspaces were skipped.
async fn find_in_keyspaces(view: &View, text: &str) -> Result<(Vec<Value>, Option<String>), Error> {
    let listed = with_timeout(view.nearest()?.keyspaces().list(ListKeyspacesRequest::default())).await?;
    let keyspaces = listed.into_inner().keyspaces;
    let named = keyspaces.iter().filter(|keyspace| contains(&keyspace.name, text)).take(MAX_MATCHES);
    let mut items: Vec<Value> =
        named.map(|it| json!({ "kind": "keyspace", "exact": it.name == text, "name": it.name })).collect();
    let Ok(key) = value::key(text) else { return Ok((items, None)) };
    let located = join_all(keyspaces.iter().take(MAX_MATCHES).map(|it| locate(view, &it.name, &key))).await;
    items.extend(located.into_iter().flatten());
    let notice = (keyspaces.len() > MAX_MATCHES).then(|| {
        format!(
            "the key was located in only {MAX_MATCHES} of {} keyspaces. To locate it in another, open that keyspace",
            keyspaces.len()
        )
    });
    Ok((items, notice))
}

/// Finds the region that owns `key`, and the state of its writer if there is a leader.
async fn locate(view: &View, keyspace: &str, key: &[u8]) -> Result<Value, Error> {
    let request = LocateRequest { keyspace: keyspace.to_owned(), keys: vec![key.to_vec()] };
    let route = with_timeout(view.nearest()?.keyspaces().locate(request)).await?.into_inner().routes.pop();
    let route =
        route.ok_or_else(|| Error::not_found(format!("no region of keyspace {keyspace} owns this key")))?;
    let region = regions::current(view, vec![route.region_id]).await.pop();
    Ok(json!({
        "kind": "key",
        "exact": false,
        "key": format_key(key),
        "keyspace": keyspace,
        "region_id": route.region_id,
        "node_id": route.node_id,
        "cluster_id": region.as_ref().map(|region| region.cluster_id),
        "writer": region.map(|region| region.writer),
    }))
}
