//! Where the writers believe that each region is: what any replica tells a frontend.
//!
//! One route cache serves all writers, as it would serve all requests of a frontend. It listens to one replica, whether
//! that leads or not, and goes on at another one where that ends or falls silent. Nobody asks again and again: a change
//! comes to whoever waits for it.

use std::collections::BTreeSet;
use std::sync::Arc;

use metasrv_client::{MetaClient, MetaClientConfig, Route, RouteCache, RouteChange, RouteState};
use metasrv_proto::meta::Role;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::workload::Routes;

/// See the module. Nobody is listened to any more when this is dropped.
pub struct Book {
    reader: Reader,
    _task: JoinSet<()>,
}

/// What a writer has of it.
#[derive(Clone)]
pub struct Reader {
    known: watch::Receiver<Arc<Known>>,
}

/// Every route, and the regions that are being moved.
#[derive(Clone, Default)]
struct Known {
    routes: Routes,
    moving: BTreeSet<u64>,
}

impl Known {
    fn take(&mut self, route: &Route) {
        self.routes.insert(route.region_id, (route.node_id, route.epoch));
        match route.state {
            RouteState::Moving => self.moving.insert(route.region_id),
            _ => self.moving.remove(&route.region_id),
        };
    }
}

impl Book {
    /// Begins to listen to these replicas.
    ///
    /// # Errors
    /// The client does not take the addresses.
    pub fn open(replicas: &[String]) -> Result<Book, String> {
        let config = MetaClientConfig::new(replicas, Role::Frontend, 0);
        let cache = MetaClient::try_new(config).map_err(|error| error.to_string())?.route_cache(0);
        let (sender, known) = watch::channel(Arc::default());
        let mut task = JoinSet::new();
        task.spawn(follow(cache, sender));
        Ok(Book { reader: Reader { known }, _task: task })
    }

    /// To be read by a writer.
    pub fn reader(&self) -> Reader {
        self.reader.clone()
    }
}

impl Reader {
    /// The node and the epoch of a region, where they are known.
    pub fn route(&mut self, region: u64) -> Option<(u64, u64)> {
        self.known.borrow_and_update().routes.get(&region).copied()
    }

    /// Returns when a region is being moved: for some milliseconds of that it has no writer.
    pub async fn moves(&mut self, region: u64) {
        self.until(|known| known.moving.contains(&region)).await;
    }

    /// Returns when the route of this region is another one than this.
    pub async fn changed(&mut self, region: u64, known: Option<(u64, u64)>) {
        self.until(|now| now.routes.get(&region).copied() != known).await;
    }

    async fn until(&mut self, holds: impl Fn(&Known) -> bool) {
        if self.known.wait_for(|known| holds(known)).await.is_err() {
            // The book is closed: whoever reads it ends soon.
            std::future::pending::<()>().await;
        }
    }
}

async fn follow(cache: RouteCache, sender: watch::Sender<Arc<Known>>) {
    let mut changes = cache.watch();
    let all = || {
        let mut known = Known::default();
        cache.all().iter().for_each(|route| known.take(route));
        Arc::new(known)
    };
    // What came before anybody listened.
    sender.send_replace(all());
    while let Some(change) = changes.next().await {
        sender.send_modify(|known| match change {
            RouteChange::Changed(route) => {
                Arc::make_mut(known).take(&route);
            }
            RouteChange::Dropped { region_id, .. } => {
                let known = Arc::make_mut(known);
                known.routes.remove(&region_id);
                known.moving.remove(&region_id);
            }
            RouteChange::Replaced => *known = all(),
        });
    }
}
