//! The state that a console's request handlers and background tasks share.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::activity::ActivityTracker;
use super::error::Error;
use super::history::History;
use super::keyspace_map::MapCache;
use super::options::Options;
use super::series::Series;
use super::stream::Streams;
use super::view::View;

/// State shared by all requests to a console.
pub struct Console {
    /// The configuration of the console.
    pub options: Options,
    /// The latest view of the cluster. `None` until the first view has been built.
    pub view: watch::Sender<Option<Arc<View>>>,
    /// Tracks whether the console is in use.
    pub activity: ActivityTracker,
    /// The time series of the cluster and its datanodes.
    pub series: Mutex<Series>,
    /// The cache of recent events.
    pub history: History,
    /// The recently built maps of keyspaces.
    pub maps: MapCache,
    /// The state of the event streams.
    pub streams: Streams,
    /// Limits the number of concurrent connections.
    pub connections: Arc<Semaphore>,
}

impl Console {
    /// Returns the current view of the cluster and marks the console as in use. In a large cluster, the first
    /// request after an idle period waits for the full node list.
    pub async fn view(&self) -> Result<Arc<View>, Error> {
        self.activity.record_request();
        self.wait_for_view(|view| !view.is_summed()).await
    }

    /// Waits for a view that satisfies `suffices`, and returns it.
    pub async fn wait_for_view(&self, suffices: fn(&View) -> bool) -> Result<Arc<View>, Error> {
        let mut views = self.view.subscribe();
        let view = views
            .wait_for(|view| view.as_deref().is_some_and(suffices))
            .await
            .ok()
            .and_then(|view| view.clone());
        view.ok_or_else(|| Error::unavailable("the console is shutting down"))
    }
}
