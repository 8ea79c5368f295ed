//! Two processes with one node id. The one that serves goes on; a newer one takes its place only when it is not heard any more.
//!
//! A copied data directory, or a start command that was copied, makes a second process of a node. The newer one would
//! end the one that serves, and where supervisors start both again and again, each would end the other.

use std::time::Duration;

use metasrv_core::detector::Health;
use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_core::incarnation::{Directory, Presence, may_follow};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::DirectoryLock;

use super::Leader;
use super::node::Node;
use super::node_table::NodeTable;
use crate::conditions::Kind;
use crate::schema::event;

/// A process that was killed is followed by the next one before its leader has heard of the end of its stream.
const LEAVING: Duration = Duration::from_millis(500);

/// Time between two looks at whether it has gone.
const LOOK: Duration = Duration::from_millis(5);

/// A process of this node serves, and is not the one that comes.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error(
    "{node} is in use: its process at {serves} is alive, so the one at {refused} is refused; give one of them another --node-id and an empty --data directory"
)]
pub struct InUse {
    node: NodeKey,
    /// Where the process is that goes on.
    serves: String,
    /// Where the other one is.
    refused: String,
}

impl NodeTable {
    pub(super) fn presence(&self, node: &Node, now: BootTime) -> Presence {
        let listening = self.listening();
        match node.heartbeats {
            Some(heard) if heard.has_stream() && self.health(node, &listening, now) == Health::Alive => {
                Presence::Serves
            }
            Some(heard) if heard.has_stream() => Presence::Silent(heard.silence(&listening, now)),
            Some(heard) => Presence::Left(heard.silence(&listening, now)),
            None => Presence::Silent(listening.listened(now)),
        }
    }
}

impl Leader {
    /// Waits until a process of a datanode that was not heard before may take the place of the one before it.
    ///
    /// # Errors
    /// [`InUse`]: the one before it serves.
    pub async fn make_way(
        &self,
        node: &NodeKey,
        process: Incarnation,
        addr: &str,
        lock: Option<&DirectoryLock>,
    ) -> Result<(), InUse> {
        if node.role != Role::Datanode {
            return Ok(());
        }
        let began = self.clock.now();
        loop {
            let now = self.clock.now();
            let (presence, serves) = {
                let Some(entry) = self.nodes.get(node) else { return Ok(()) };
                let presence = self.nodes.presence(&entry, now);
                // A process that is known already, or is no younger than the known one, is judged by that.
                let is_newcomer = entry.holder.newest().is_some_and(|newest| newest.epoch < process.epoch);
                if !is_newcomer
                    || entry.is_dead()
                    || may_follow(presence, directory(&entry, lock), self.nodes.heartbeat_interval())
                {
                    return Ok(());
                }
                (presence, entry.addr.clone())
            };
            if presence == Presence::Serves && now.since(began) >= LEAVING {
                let in_use = InUse { node: *node, serves, refused: addr.to_owned() };
                self.report(&in_use, process, now);
                return Err(in_use);
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    fn report(&self, in_use: &InUse, process: Incarnation, now: BootTime) {
        let why = in_use.to_string();
        self.metrics.found.raise(Kind::DuplicateNodeId, &in_use.node.to_string(), &why, now);
        let Some(mut entry) = self.nodes.get_mut(&in_use.node) else { return };
        // It comes again and again.
        if entry.refused.replace(Box::new(process)).as_deref() != Some(&process) {
            self.record_event(event::duplicate_node_id(&in_use.node, &why));
        }
    }
}

/// Whether a process holds the lock that the recorded process of its node held: of the same data directory, on the same machine, not started
/// again since.
pub(crate) fn directory(node: &Node, lock: Option<&DirectoryLock>) -> Directory {
    match (node.directory_lock.as_deref(), lock) {
        (Some(held), Some(lock)) if held == lock && lock.directory_id != 0 && !lock.boot_id.is_empty() => {
            Directory::Same
        }
        _ => Directory::Other,
    }
}
