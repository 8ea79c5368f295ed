//! Lists, probes, adds and removes the members of an etcd cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use etcd_client::{Client, GetOptions, Member, ResponseHeader};
use futures_util::future::join_all;
use metasrv_proto::admin::EtcdMember;

use super::cluster::Cluster;
use super::connection::{CALL_TIMEOUT, EtcdConnection, Members, kv};
use crate::schema::keys::Keys;
use crate::store::StoreError;

/// Returns every member of the cluster, also those that are not among the endpoints, each after a probe.
///
/// # Errors
/// No endpoint returns the list.
pub async fn list(members: &Members, keys: &Keys) -> Result<Vec<EtcdMember>, StoreError> {
    let call = |mut client: Client| async move { client.member_list().await };
    let listed = connect(members)?.call_with_retry("member list", CALL_TIMEOUT, call).await?;
    // A member may be reachable only at its endpoint, or be no endpoint.
    let advertised = listed.members().iter().flat_map(Member::client_urls);
    let urls: BTreeSet<&String> = members.endpoints.iter().chain(advertised).collect();
    let mut probes = Vec::new();
    for url in &urls {
        probes.push(probe(members, keys, url));
    }
    let answers: BTreeMap<&String, _> = urls.iter().copied().zip(join_all(probes).await).collect();
    let describe = |member: &Member| {
        let problem = match member.client_urls().first().and_then(|url| answers.get(url)) {
            _ if answers.values().any(|answer| *answer == Ok(member.id())) => String::new(),
            None => "it was added, but has never started".to_owned(),
            Some(Ok(_)) => "another member responds at its address".to_owned(),
            Some(Err(error)) => error.to_string(),
        };
        EtcdMember {
            id: member.id(),
            name: member.name().to_owned(),
            peer_urls: member.peer_urls().to_vec(),
            client_urls: member.client_urls().to_vec(),
            is_learner: member.is_learner(),
            problem,
        }
    };
    Ok(listed.members().iter().map(describe).collect())
}

/// Makes a linearizable read at `url`, with the credentials of `members`. Returns the id of the member there.
///
/// # Errors
/// The member does not respond, or has no quorum.
pub async fn probe(members: &Members, keys: &Keys, url: &str) -> Result<u64, StoreError> {
    let alone = Members {
        endpoints: vec![url.to_owned()],
        // The URL may lead to another cluster, whose id and token must not replace the shared ones.
        cluster: Arc::new(Cluster::new(keys.clone())),
        login: members.login.as_ref().map(|login| Arc::new(login.separate())),
        ..members.clone()
    };
    let key = &keys.installation();
    let read = |client: Client| async move {
        kv(&client).get(key.as_str(), Some(GetOptions::new().with_count_only())).await
    };
    let response = connect(&alone)?.call_once("get", CALL_TIMEOUT, read).await?;
    Ok(response.header().map_or(0, ResponseHeader::member_id))
}

/// Adds a voting member, which must then be started.
///
/// # Errors
/// etcd does not respond, or refuses because the change would endanger its quorum.
pub async fn add(members: &Members, peer_url: &str) -> Result<(), StoreError> {
    let call = |mut client: Client| async move { client.member_add([peer_url.to_owned()], None).await };
    connect(members)?.call_once("member add", CALL_TIMEOUT, call).await.map(drop)
}

/// Removes a member.
///
/// # Errors
/// As for [`add`].
pub async fn remove(members: &Members, id: u64) -> Result<(), StoreError> {
    let call = |mut client: Client| async move { client.member_remove(id).await };
    connect(members)?.call_once("member remove", CALL_TIMEOUT, call).await.map(drop)
}

/// Without metrics, a failure of these optional calls raises no condition.
fn connect(members: &Members) -> Result<EtcdConnection, StoreError> {
    EtcdConnection::new(&Members { metrics: None, ..members.clone() })
}
