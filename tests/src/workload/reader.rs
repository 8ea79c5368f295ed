//! The readers: one for each region, which asks again and again for what its writer was told last, at the node that it
//! believes to lead.
//!
//! These reads are *strict*: one that succeeds shows every put that was acknowledged before it began. One that does not is
//! stale, whoever answered it and why ever. Readers begin and end with a round; their pace is that of writers that nobody
//! looks at.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_proto::admin::GetRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::book;
use super::track::{Acknowledged, Track};
use super::writer::{self, CALL, DOUBTFUL, Nodes, SharedReport, Writers, spread_pace};
use crate::wait::{now, reach};

/// What one reader saw.
#[derive(Default, Debug)]
struct Seen {
    track: Track,
    stale: Vec<String>,
}

type SharedSeen = Arc<Mutex<Seen>>;

fn look(seen: &SharedSeen) -> MutexGuard<'_, Seen> {
    seen.lock()
}

/// What all reads of a round come to.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Reads {
    /// Those that succeeded.
    pub succeeded: u64,
    /// Of these, each one that missed a put: a sentence.
    pub stale: Vec<String>,
}

impl Reads {
    /// With those of others.
    pub fn add(&mut self, other: Reads) {
        self.succeeded += other.succeeded;
        self.stale.extend(other.stale);
    }
}

/// See the module. They stop when this is dropped.
pub struct Readers {
    readers: BTreeMap<u64, SharedSeen>,
    _tasks: JoinSet<()>,
}

impl Readers {
    /// Begins to read beside these writers, and returns when every region was read.
    ///
    /// # Errors
    /// That did not come in time.
    pub async fn start(writers: &Writers) -> Result<Readers, String> {
        let (nodes, routes, reports) = writers.for_readers();
        let (mut readers, mut tasks) = (BTreeMap::new(), JoinSet::new());
        for (region, writer) in reports {
            let seen = SharedSeen::default();
            readers.insert(region, Arc::clone(&seen));
            let (nodes, routes) = (Arc::clone(&nodes), routes.clone());
            tasks.spawn(Reader { region, nodes, routes, writer, seen }.run());
        }
        let readers = Readers { readers, _tasks: tasks };
        reach("every region is read", async || {
            let unread = readers.readers.values().filter(|seen| look(seen).track.last().is_none()).count();
            if unread == 0 { Ok(()) } else { Err(format!("{unread} are not")) }
        })
        .await?;
        Ok(readers)
    }

    /// Gaps of before are forgotten; one that is open counts from its beginning.
    pub fn begin_round(&self) {
        self.readers.values().for_each(|seen| look(seen).track.begin_round());
    }

    /// The longest time between two successful reads of any region since then.
    pub fn longest_gap(&self) -> Duration {
        let now = now();
        self.readers.values().map(|seen| look(seen).track.gap(now)).max().unwrap_or_default()
    }

    /// Ends them, and returns what they saw.
    pub fn stop(self) -> Reads {
        let mut reads = Reads::default();
        for seen in self.readers.values() {
            let mut seen = look(seen);
            reads.succeeded += seen.track.acknowledged();
            reads.stale.append(&mut seen.stale);
        }
        reads
    }
}

struct Reader {
    region: u64,
    nodes: Nodes,
    routes: book::Reader,
    writer: SharedReport,
    seen: SharedSeen,
}

impl Reader {
    async fn run(mut self) {
        loop {
            let started = tokio::time::Instant::now();
            let route = self.routes.route(self.region);
            if self.read(route).await.is_some() {
                tokio::time::sleep_until(started + spread_pace()).await;
            } else {
                // It is tried again either way.
                let _ = tokio::time::timeout(DOUBTFUL, self.routes.changed(self.region, route)).await;
            }
        }
    }

    /// Reads once; a change of the route ends it. Absent: it did not succeed.
    async fn read(&mut self, route: Option<(u64, u64)>) -> Option<()> {
        let (node, epoch) = route?;
        let channel = self.nodes.get(&node)?.clone();
        let read = tokio::select! {
            biased;
            read = read_strictly(channel, self.region, &self.writer) => read?,
            () = self.routes.changed(self.region, route) => return None,
        };
        let mut seen = look(&self.seen);
        seen.track.acknowledge(Acknowledged { at: now(), node, epoch });
        seen.stale.extend(read.err().map(|stale| format!("node {node}, as of epoch {epoch}: {stale}")));
        Some(())
    }
}

/// Reads what this region's writer was told last. Absent: nothing was read.
///
/// # Errors
/// What was read is older than that.
pub async fn read_strictly(
    channel: Channel,
    region: u64,
    writer: &SharedReport,
) -> Option<Result<(), String>> {
    let put = writer::look(writer).last_put.clone()?;
    let request = GetRequest { region_id: region, key: put.key.clone().into_bytes(), max_age_ms: None };
    let answer = tokio::time::timeout(CALL, KeyValueClient::new(channel).get(request)).await;
    let found = answer.ok()?.ok()?.into_inner().value;
    if put.is_shown_by(found.as_deref()) {
        return Some(Ok(()));
    }
    let found = found.map(|value| String::from_utf8_lossy(&value).into_owned());
    Some(Err(format!(
        "region {region}: a strict read of {} shows {found:?}, and {} was acknowledged before it began",
        put.key, put.number
    )))
}
