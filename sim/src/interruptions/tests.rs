//! An orderly stop on a slow bucket. Virtual time makes the result independent of the host's speed.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use metasrv_proto::admin::{GetRequest, PutRequest};
use tonic::Request;

use super::Object;
use super::checks::all_writable;
use super::cluster::{Cluster, NODES, Step, TIMING};
use super::node::host_name;
use super::operator::Operator;
use crate::entropy;
use crate::trace::Trace;

const REGIONS: usize = 100;
const LATENCY: Duration = Duration::from_millis(30);

/// The limit that `datanode run` passes to the SDK by default: `--shutdown-timeout`, less one second for open requests.
const DEFAULT_LIMIT: Duration = Duration::from_secs(7);

/// Returns datanode 1 with one key in each region, and two empty datanodes.
fn start(keys: &[String], has_fencing: bool) -> Step<Cluster> {
    let mut cluster = Cluster::start(Arc::new(Object::with_latency(LATENCY)), Trace::new(1, false))?;
    cluster.fences = has_fencing;
    let operator = Operator::connect(&mut cluster)?;
    cluster.start_node(1)?;
    operator.await_nodes(&mut cluster, 1)?;
    operator.create_keyspace(&mut cluster, &keys[1..].iter().map(String::as_str).collect::<Vec<_>>())?;
    cluster
        .wait("regions have no writer", |cluster| cluster.routes.len() == REGIONS && all_writable(cluster))?;
    for key in keys {
        let service = Arc::clone(&cluster.running(1).unwrap().running.get().unwrap().service);
        let put = PutRequest {
            region_id: cluster.locate(key)?.0,
            key: key.clone().into(),
            value: key.clone().into(),
        };
        cluster.call(&host_name(1), async move { service.put(Request::new(put)).await })?.unwrap();
    }
    cluster.start_node(2)?;
    cluster.start_node(3)?;
    operator.await_nodes(&mut cluster, NODES.len())?;
    cluster.sleep(TIMING.heartbeat_interval)?;
    Ok(cluster)
}

fn all_regions_move(has_fencing: bool) -> Step {
    entropy::begin(1);
    let keys: Vec<String> = (0..REGIONS).map(|number| format!("key-{number:03}")).collect();
    let mut cluster = start(&keys, has_fencing)?;
    let (node, began) = (Rc::clone(cluster.running(1).unwrap()), cluster.now());
    let shutdown = async move { node.running.get().unwrap().task.shutdown(DEFAULT_LIMIT).await };
    let moved = cluster.call(&host_name(1), shutdown)?;
    println!("the stop took {:?}", cluster.now() - began);
    moved.map_err(|error| error.to_string())?;

    cluster.wait("regions have no writer", all_writable)?;
    for key in keys {
        let (region_id, owner) = cluster.locate(&key)?;
        assert_ne!(owner, 1);
        let service = Arc::clone(&cluster.running(owner).unwrap().running.get().unwrap().service);
        let get = GetRequest { region_id, key: key.clone().into(), max_age_ms: None };
        let found = cluster.call(&host_name(owner), async move { service.get(Request::new(get)).await })?;
        assert_eq!(found.unwrap().into_inner().value, Some(key.into_bytes()));
    }
    Ok(())
}

#[test]
fn an_orderly_stop_moves_100_regions_within_the_default_limit() {
    all_regions_move(false).unwrap();
}

#[test]
fn an_orderly_stop_with_fencing_moves_100_regions_within_the_default_limit() {
    all_regions_move(true).unwrap();
}
