//! The web console: its page, its JSON API and its event stream.
//!
//! Replicas, `metactl console` and the playground all serve this console, with different [`Options`]. The
//! console gets all its data over gRPC, and formats it with [`metasrv_report`].
//!
//! This crate is internal to metasrv. The user's guide is `docs/operate/tools.md`.

mod access;
mod actions;
mod activity;
mod api;
pub mod catalog;
mod error;
mod events;
mod feed;
mod files;
mod fleet;
mod history;
mod hot_regions;
mod json;
mod keyspace_map;
mod link;
mod members;
mod nodes;
mod options;
mod query;
mod regions;
mod rows;
mod search;
mod series;
mod site;
mod state;
mod stream;
mod strip;
mod view;
mod watcher;

use std::net::Ipv4Addr;
use std::sync::Arc;

pub use access::Access;
use axum::Router;
pub use fleet::{Fleet, MAX_DATANODE_ROWS, MAX_TRACKED_NODES, NODES_PER_SECOND};
pub use link::Replicas;
use metasrv_base::http::{self, HttpPort};
pub use options::{Options, Playground};
use parking_lot::Mutex;
use state::Console;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

/// Creates a console. Returns its HTTP routes and a future that keeps its data current. The future never
/// completes.
pub fn new(options: Options) -> (Router, impl Future<Output = ()> + Send) {
    let console = Arc::new(Console {
        options,
        view: watch::Sender::new(None),
        activity: activity::ActivityTracker::default(),
        series: Mutex::default(),
        history: history::History::default(),
        maps: keyspace_map::MapCache::default(),
        streams: stream::Streams::default(),
        connections: Arc::new(Semaphore::new(api::MAX_CONNECTIONS)),
    });
    (api::routes(Arc::clone(&console)), async move {
        tokio::join!(feed::follow(&console), history::follow(&console));
    })
}

/// Binds a console to a free port on 127.0.0.1. Changes made through it are attributed to `actor`. Returns
/// the console's URL, which includes the access key, and the future that serves it.
///
/// # Errors
/// Fails if no port can be bound.
pub async fn bind_loopback(
    replicas: Replicas,
    actor: String,
    playground: Option<Box<dyn Playground>>,
) -> Result<(String, impl Future<Output = ()> + Send), String> {
    let no_port = |error| format!("the console cannot listen on 127.0.0.1: {error}");
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(no_port)?;
    let key = format!("{:032x}", rand::random::<u128>());
    let link = format!("http://{}/#key={key}", listener.local_addr().map_err(no_port)?);
    let (access, (open, closed)) = (Access::Key { key, actor }, watch::channel(false));
    let (routes, following) = new(Options { replicas, access, hosts: Vec::new(), playground, closed });
    Ok((link, async move {
        let exhausted = |why: &str| tracing::warn!(why, "console cannot accept connections");
        http::serve_routes(HttpPort { listener, tls: None }, routes, exhausted, following).await;
        drop(open);
    }))
}
