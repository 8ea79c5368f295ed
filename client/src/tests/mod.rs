//! Tests of the client against fake replicas and in-memory datanodes.

mod admin;
mod belonging;
mod call_many;
mod fake_regions;
mod find_leader;
mod heartbeat;
mod operations;
mod process_end;
mod read;
mod recreated_keyspace;
mod registration;
mod route_cache;
mod router;
mod scan;
mod silent_leader;
mod standby;

use std::time::Duration;

use metasrv_proto::meta::Role;

use crate::{MetaClient, MetaClientConfig};

/// Returns a client for datanode 7 with short timeouts.
fn client<'a>(peers: impl IntoIterator<Item = &'a str>) -> MetaClient {
    client_with(peers, Role::Datanode, |_| {})
}

fn client_with<'a>(
    peers: impl IntoIterator<Item = &'a str>,
    role: Role,
    change: impl FnOnce(&mut MetaClientConfig),
) -> MetaClient {
    let mut config = MetaClientConfig::new(peers, role, if role == Role::Frontend { 0 } else { 7 });
    config.timeouts.ask = Duration::from_millis(500);
    config.timeouts.handshake = Duration::from_millis(800);
    change(&mut config);
    MetaClient::try_new(config).expect("a valid configuration")
}
