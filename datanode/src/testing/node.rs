//! Starts a [`Node`] of the shard layer under [`TestMetasrv`].

use std::fmt::Debug;
use std::sync::Arc;

use metasrv_client::{MetaClient, Role};

use super::{TestError, TestMetasrv, failed};
use crate::shard::{Compare, Node, NodeOptions, Shard};

/// Longest description of a state in a failure message, in characters.
const MAX_STATE_CHARS: usize = 4_000;

impl TestMetasrv {
    /// Starts a node with the address `datanode-ID:1`. Drop all its clones to crash it.
    ///
    /// After each write, the node loads the region again and compares the two states. If they differ, that
    /// write and every later call panic.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub async fn node<S: Shard + PartialEq + Debug>(
        &self,
        id: u64,
        store: S::Store,
    ) -> Result<Node<S>, TestError> {
        self.node_with(id, &format!("datanode-{id}:1"), store, NodeOptions::default()).await
    }

    /// Like [`TestMetasrv::node`], with your own address and options.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub async fn node_with<S: Shard + PartialEq + Debug>(
        &self,
        id: u64,
        addr: &str,
        store: S::Store,
        options: NodeOptions,
    ) -> Result<Node<S>, TestError> {
        self.start_node(id, addr, store, options, Some(compare::<S>)).await
    }

    /// Like [`TestMetasrv::node_with`], without the comparison after each write.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub async fn unverified_node<S: Shard>(
        &self,
        id: u64,
        addr: &str,
        store: S::Store,
        options: NodeOptions,
    ) -> Result<Node<S>, TestError> {
        self.start_node(id, addr, store, options, None).await
    }

    async fn start_node<S: Shard>(
        &self,
        id: u64,
        addr: &str,
        store: S::Store,
        options: NodeOptions,
        compare: Option<Compare<S>>,
    ) -> Result<Node<S>, TestError> {
        let client = MetaClient::try_new(self.config(Role::Datanode, id)).map_err(failed)?;
        let clock = Arc::new(self.shared.clock);
        Node::start_on(clock, compare, client, addr.to_owned(), store, options).await.map_err(failed)
    }
}

fn compare<S: PartialEq + Debug>(in_memory: &S, loaded: &S) -> Option<String> {
    let describe = |state: &S| format!("{state:?}").chars().take(MAX_STATE_CHARS).collect::<String>();
    (in_memory != loaded)
        .then(|| format!("in memory: {}\n   loaded: {}", describe(in_memory), describe(loaded)))
}
