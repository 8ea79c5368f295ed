//! Identifier types. Each is a distinct type, so that, for example, a term cannot be passed as an epoch.

use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl From<u64> for $name {
            fn from(number: u64) -> $name {
                $name(number)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

number!(
    /// Namespace of node ids, as sent by peers that use the public protocol. Usually 0.
    ClusterId
);
number!(
    /// Id of a node within its cluster and role.
    NodeId
);
number!(
    /// Id of a region. The id of a dropped region is never reused.
    RegionId
);
number!(
    /// Leadership term, raised in the first fenced transaction of each new leader. 0 means that there has
    /// been no leader.
    Term
);
number!(
    /// A region's fencing token, raised by each transaction that changes which process may write to the
    /// region. 0 means no epoch.
    Epoch
);

impl Term {
    /// Returns the next term, saturating at `u64::MAX`.
    pub fn next(self) -> Term {
        Term(self.0.saturating_add(1))
    }
}

impl Epoch {
    /// Returns the next epoch, saturating at `u64::MAX`.
    pub fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }
}

/// The role of a node in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// A node that hosts regions.
    Datanode,
    /// A node that routes requests to datanodes.
    Frontend,
    /// A node that runs continuous computations. Only peers that use the public protocol have this role.
    Flownode,
}

impl Role {
    /// Returns the role's name, as used in store keys, logs and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Role::Datanode => "datanode",
            Role::Frontend => "frontend",
            Role::Flownode => "flownode",
        }
    }

    /// Parses a role name. Returns `None` for an unknown name.
    pub fn from_name(name: &str) -> Option<Role> {
        [Role::Datanode, Role::Frontend, Role::Flownode].into_iter().find(|role| role.name() == name)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The full identity of a node. Nodes with different roles or clusters may share a [`NodeId`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeKey {
    /// The node's role, such as datanode or frontend.
    pub role: Role,
    /// Namespace of the node's id.
    pub cluster: ClusterId,
    /// Id of the node within its cluster and role.
    pub id: NodeId,
}

impl NodeKey {
    /// Creates the key of a datanode.
    pub fn datanode(cluster: ClusterId, id: NodeId) -> NodeKey {
        NodeKey { role: Role::Datanode, cluster, id }
    }
}

impl fmt::Display for NodeKey {
    /// Formats the key as `datanode-3`, or as `datanode-7/3` in a cluster other than 0.
    ///
    /// The alternate form `{:#}` is for sentences: `datanode 3`, or `datanode 3 of cluster 7`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NodeKey { role, cluster, id } = self;
        match (f.alternate(), cluster.0) {
            (false, 0) => write!(f, "{role}-{id}"),
            (false, _) => write!(f, "{role}-{cluster}/{id}"),
            (true, 0) => write!(f, "{role} {id}"),
            (true, _) => write!(f, "{role} {id} of cluster {cluster}"),
        }
    }
}

/// Identifies one process of a node. Incarnations are ordered by creation time, with a random nonce to break
/// ties.
///
/// `epoch` comes from a wall clock that may step back. It orders incarnations, but is not reliable as a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Incarnation {
    /// Creation time of the process in milliseconds since the Unix epoch, sent as `node_epoch`.
    pub epoch: u64,
    /// Random number chosen at process start. Peers that use the public protocol have 0.
    pub nonce: u64,
}

/// The condition that guards a leader's writes to the store: its election key must still exist with this
/// create revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fence {
    /// The leader's election key.
    pub key: String,
    /// Store revision at which the election key was created.
    pub create_revision: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that role names round-trip and that unknown names are rejected.
    #[test]
    fn a_role_has_a_name_and_the_name_its_role() {
        for (role, name) in
            [(Role::Datanode, "datanode"), (Role::Frontend, "frontend"), (Role::Flownode, "flownode")]
        {
            assert_eq!(role.name(), name);
            assert_eq!(Role::from_name(name), Some(role));
        }
        assert_eq!(Role::from_name("datanodes"), None);
    }
}
