//! The web console: its page, its JSON API and its stream. A replica, `metactl console` and the playground all serve this one, and differ only in
//! their [`Options`]. It learns everything by gRPC, and says it in the words of [`crate::report`].
//!
//! | file | what |
//! | --- | --- |
//! | `link.rs` | the way to one replica |
//! | `watcher.rs`, `fleet.rs` | one `Overview.Watch`; the nodes that it tells of |
//! | `feed.rs`, `view.rs` | all replicas followed at once; the cluster at one moment |
//! | `series.rs`, `history.rs` | 15 minutes of figures; the latest events |
//! | `attention.rs` | whether somebody looks |
//! | `access.rs` | who may read and who may press |
//! | `api.rs`, `query.rs`, `error.rs` | the routes, their parameters and their errors |
//! | `nodes.rs`, `regions.rs`, `events.rs`, `actions.rs` | the answers |
//! | `stream.rs`, `rows.rs` | server-sent events; what a reader has not seen yet |
//! | `files.rs`, `ui/` | the page |

mod access;
mod actions;
mod api;
mod attention;
mod error;
mod events;
mod feed;
mod files;
mod fleet;
mod history;
mod link;
mod nodes;
mod query;
mod regions;
mod rows;
mod series;
mod stream;
mod view;
mod watcher;

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::Router;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

use crate::http::{self, Port};
pub use access::Access;
use error::Error;
pub use fleet::{FEW_DATANODES, Fleet, MANY_NODES, NODES_PER_SECOND};
pub use link::Replicas;
use view::View;

/// Where a console runs.
pub struct Options {
    /// The cluster that it shows.
    pub replicas: Replicas,
    /// Who may use it.
    pub access: Access,
    /// Names under which it is reached, beside IP addresses and `localhost`.
    pub hosts: Vec<String>,
    /// The playground that serves it.
    pub playground: Option<Box<dyn Playground>>,
    /// Its streams end when this turns true.
    pub closed: watch::Receiver<bool>,
}

/// What a playground adds to the page.
#[async_trait::async_trait]
pub trait Playground: Send + Sync {
    /// Its processes, its writer and its tour, as a JSON object.
    fn state(&self) -> Value;

    /// Kills, starts, pauses or resumes a process. Returns what was done, or why not.
    async fn act(&self, request: Value) -> Result<String, String>;
}

/// What all requests share.
struct Console {
    options: Options,
    /// `None`: no replica has been asked yet.
    view: watch::Sender<Option<Arc<View>>>,
    attention: attention::Attention,
    series: Mutex<series::Series>,
    history: history::History,
    streams: stream::Streams,
    connections: Arc<Semaphore>,
}

impl Console {
    /// The cluster now, for a request. The first one waits for the nodes of a large fleet.
    async fn view(&self) -> Result<Arc<View>, Error> {
        self.attention.renew();
        self.view_that(|view| !view.is_summed()).await
    }

    async fn view_that(&self, suffices: fn(&View) -> bool) -> Result<Arc<View>, Error> {
        let mut views = self.view.subscribe();
        let view = views
            .wait_for(|view| view.as_deref().is_some_and(suffices))
            .await
            .ok()
            .and_then(|view| view.clone());
        view.ok_or_else(|| Error::unavailable("the console is ending"))
    }
}

/// The routes of a console, and the work that keeps them current, which never ends.
pub fn new(options: Options) -> (Router, impl Future<Output = ()> + Send) {
    let console = Arc::new(Console {
        options,
        view: watch::Sender::new(None),
        attention: attention::Attention::default(),
        series: Mutex::default(),
        history: history::History::default(),
        streams: stream::Streams::default(),
        connections: Arc::new(Semaphore::new(api::CONNECTIONS)),
    });
    (api::routes(Arc::clone(&console)), async move {
        tokio::join!(feed::follow(&console), history::follow(&console));
    })
}

/// A console on a free port of 127.0.0.1, whose buttons act for `actor`. Returns its link, which holds the key, and the work of serving it.
///
/// # Errors
/// There is no free port.
pub async fn on_loopback(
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
        let exhausted = |why: &str| tracing::warn!(why, "the console takes no connection");
        http::serve_routes(Port { listener, tls: None }, routes, exhausted, following).await;
        drop(open);
    }))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The fields of two JSON objects in one.
fn merged(object: impl serde::Serialize, more: Value) -> Value {
    let mut object = serde_json::json!(object);
    if let (Some(object), Value::Object(more)) = (object.as_object_mut(), more) {
        object.extend(more);
    }
    object
}
