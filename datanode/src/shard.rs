//! A sharded service with its state in memory and a transactional store behind it. The tutorial is
//! `docs/start/first-service.md`.
//!
//! Implement [`Shard`] for the state of one region, start a [`Node`], and call [`Node::write`] and
//! [`Node::read`] with a key. The runtime finds the region, fences the write, handles unknown outcomes and
//! moves regions. All regions of the keyspace share one [`Store`], such as the one in the crate
//! `datanode-postgres`.
//!
//! # Guarantees
//!
//! - The state changes only after a commit. A new owner loads it, or completes a follower's copy from the change
//!   log; see [`Shard::CODEC`]. A new range is always loaded.
//! - After a commit with an unknown outcome, the state is loaded again before the next write or read.
//! - With [`Store::serials`], each write and strict read proves that the store still has every commit in the
//!   state. If it does not, the state is loaded again.
//! - A region runs one write at a time. Reads do not wait for it, and see every write that was acknowledged
//!   before they began.
//! - A write ends within the limits in [`NodeOptions`]. Dropping its future, or a panic, leaves the state and
//!   the store in agreement.
//!
//! # Mistakes that do not compile
//!
//! This service compiles. Each example after it changes one line.
//!
#![doc = crate::shard::example!("", "", "", "")]
//!
//! The state cannot change before the commit (E0594), so it cannot outlive a commit that failed:
//!
#![doc = crate::shard::example!("compile_fail,E0594", "", "turn.state.0 += 1;", "")]
//!
//! Only the runtime can commit (E0507), so an unknown outcome cannot go unnoticed:
//!
#![doc = crate::shard::example!("compile_fail,E0507", "", "store.commit(*turn.tx).await?;", "")]
//!
//! A new owner cannot continue with an earlier state, because `load` gets none (E0424):
//!
#![doc = crate::shard::example!("compile_fail,E0424", "let count = self.0;", "", "")]
//!
//! A read cannot keep the state for later (a lifetime error):
//!
#![doc = crate::shard::example!("compile_fail", "", "", "let kept = node.read(\"key\", |state| state).await?;")]
//!
//! There is no write without a key, because a node hands out no guards (E0599):
//!
#![doc = crate::shard::example!("compile_fail,E0599", "", "", "let guard = node.keeper().write_guard(RegionId(1));")]

mod blocking;
mod change_log;
mod codec;
mod copy;
pub(crate) mod error;
mod following;
pub(crate) mod forward;
#[cfg(feature = "http")]
pub mod http;
mod kind;
pub(crate) mod metrics;
pub(crate) mod node;
mod options;
#[cfg(feature = "process")]
mod process;
mod queue;
mod read;
mod region;
mod reload;
mod rewinds;
mod serials;
pub(crate) mod server;
mod store;
#[cfg(test)]
#[cfg(feature = "testing")]
mod tests;
mod virtual_time;
mod write;

pub use change_log::{ChangeLog, LogEntry, LogHead, LogPage, LogPosition};
pub use codec::Codec;
pub use error::{Error, Result};
pub use kind::KeyspaceKind;
pub use metasrv_proto::admin::KeyRange;
#[cfg(feature = "testing")]
pub(crate) use node::Compare;
pub use node::Node;
pub use options::NodeOptions;
#[cfg(feature = "process")]
pub use process::Process;
pub use serials::{Serial, Serials};
pub use store::{Claim, PoolStatus, Store};
pub use virtual_time::wait_for_io;
pub use write::Turn;

/// The state of one region, in memory.
///
/// The state must be a function of the store's rows: after any write, `apply` must leave the same state that
/// `load` would return. `TestMetasrv::node` checks that after each write.
pub trait Shard: Sized + Send + Sync + 'static {
    /// The keyspace that this service serves. metasrv gives the node no regions of other keyspaces.
    const KEYSPACE: &'static str;

    /// The kind of keyspace that this service needs. The node then opens no region of the other kind, in which it
    /// would not find its rows. `None` accepts either kind.
    const KIND: Option<KeyspaceKind> = None;

    /// The store that has the rows of all regions.
    type Store: Store;

    /// Describes the effect of a committed write on the state.
    type Change: Send + 'static;

    /// The encoding of changes. Set it to `Codec::SERDE` to enable followers, and to let a migration load the
    /// region while its owner still writes. The store must have a [`ChangeLog`].
    const CODEC: Codec<Self::Change> = Codec::NONE;

    /// Reads the rows whose [`Turn::place`] lies in `keys`. The state serves no request meanwhile. The
    /// transaction is rolled back. For a follower or a migration's target, it is a read-only snapshot.
    ///
    /// # Errors
    /// An error or a panic leaves the region without a state. metasrv then opens it again, on this node or
    /// another.
    fn load(tx: &<Self::Store as Store>::Tx, keys: &KeyRange) -> impl Future<Output = Result<Self>> + Send;

    /// Updates the state after a commit, on the owner and on each follower. After a panic here, the write still
    /// succeeds and the state is loaded again.
    fn apply(&mut self, change: Self::Change);

    /// Returns the size of the state, for `metactl` and for splits by size. It is called after each change,
    /// so it must be cheap.
    fn approximate_bytes(&self) -> u64 {
        0
    }
}

/// Builds a doc test from one template, so that a test that must not compile differs from the compiling one
/// in a single line.
macro_rules! example {
    ($attributes:literal, $in_load:literal, $in_work:literal, $in_handler:literal) => {
        concat!(
            "```",
            $attributes,
            "\n",
            "# use datanode::{RegionId, shard::*};\n",
            "# struct Counter<St>(u64, Option<St>);\n",
            "# impl<St: Store> Shard for Counter<St> {\n",
            "#     const KEYSPACE: &'static str = \"counters\";\n",
            "#     type Store = St;\n",
            "#     type Change = u64;\n",
            "#     fn apply(&mut self, count: u64) { self.0 = count }\n",
            "async fn load(tx: &St::Tx, keys: &KeyRange) -> Result<Self> {\n",
            "    let count = 0; ",
            $in_load,
            "\n",
            "    Ok(Counter(count, None))\n",
            "}\n",
            "# }\n",
            "# async fn increment<St: Store>(node: &Node<Counter<St>>, store: &St) -> Result<()> {\n",
            "node.write(\"key\", async |turn| {\n",
            "    let count = turn.state.0 + 1; ",
            $in_work,
            "\n",
            "    Ok((Some(count), ()))\n",
            "}).await?; ",
            $in_handler,
            "\n",
            "# Ok(()) }\n",
            "```"
        )
    };
}
use example;
