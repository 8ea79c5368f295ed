//! The routes and actions of the JSON API. Requests are checked against these lists, and
//! `docs/reference/console-api.md` is generated from them.

/// The name of a query parameter or of a field in a request body, and its description.
pub type Parameter = (&'static str, &'static str);

/// A read-only route or an action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Endpoint {
    /// The path of a route below `/api/v1`, or the name of an action.
    pub name: &'static str,
    /// What the endpoint returns or does.
    pub description: &'static str,
    /// The `metactl` subcommand that does the same.
    pub metactl: Option<&'static str>,
    /// The query parameters of a route, or the fields of an action other than [`ACTION_FIELDS`].
    pub parameters: &'static [Parameter],
}

impl Endpoint {
    /// Returns the names of the endpoint's parameters.
    pub fn parameter_names(self) -> impl Iterator<Item = &'static str> {
        self.parameters.iter().map(|(name, _)| *name)
    }

    /// Returns the names of all fields that an action accepts.
    pub fn field_names(self) -> impl Iterator<Item = &'static str> {
        self.parameter_names().chain(ACTION_FIELDS.map(|(name, _)| name))
    }
}

const LIMIT: Parameter = ("limit", "The number of items on a page.");
const AFTER: Parameter = ("after", "Where to continue: pass the value of `next` from the previous page.");
const CLUSTER: Parameter =
    ("cluster", "The cluster id, which is a namespace for datanode ids. The default is 0.");
const NODE_ID: Parameter = ("node_id", "Required. The datanode's id.");
const CLUSTER_ID: Parameter = ("cluster_id", CLUSTER.1);

/// The fields that every action accepts.
pub const ACTION_FIELDS: [Parameter; 2] = [
    ("reason", "A note of up to 1,024 bytes, which is stored in the cluster's event history."),
    ("dry_run", "With `true`, the response describes what the action would do, and nothing changes."),
];

/// The read-only routes.
pub const READ_ROUTES: [Endpoint; 18] = [
    Endpoint {
        name: "",
        description: "Lists all routes and actions, with their parameters.",
        metactl: None,
        parameters: &[],
    },
    Endpoint {
        name: "/overview",
        description: "Returns the cluster's health, replicas, load and running procedures.",
        metactl: Some("status"),
        parameters: &[(
            "snapshot",
            "With `true`, returns the cluster's full state instead of the overview. The format is that of \
             the `snapshot` event of `/stream`.",
        )],
    },
    Endpoint {
        name: "/stream",
        description: "Sends the cluster's state, and then its changes, as server-sent events.",
        metactl: None,
        parameters: &[],
    },
    Endpoint {
        name: "/session",
        description: "Returns the caller's name (`actor`), whether the caller may make changes \
                      (`may_change`), and if not, the reason (`why_not`).",
        metactl: None,
        parameters: &[],
    },
    Endpoint {
        name: "/nodes",
        description: "Lists the nodes.",
        metactl: Some("node list"),
        parameters: &[
            ("health", "Selects nodes by health: `alive`, `suspect` or `lost`."),
            (
                "state",
                "Selects nodes by state: `alive`, `awaited`, `silent`, `lost`, `stopped`, `restarting` or \
                 `unknown`. A datanode is `awaited` while a new leader waits for it to connect.",
            ),
            ("role", "Selects nodes by role: `datanode`, `frontend` or `flownode`."),
            ("zone", "Selects the nodes in this zone."),
            ("find", "Selects nodes whose host, address or zone contains this text."),
            ("order", "The sort order: `id` (the default) or `worst` (least healthy nodes first)."),
            LIMIT,
            AFTER,
        ],
    },
    Endpoint {
        name: "/nodes/{id}",
        description: "Returns one datanode, its busiest regions, and whether it is safe to stop. It omits the field \
                      `stored`, which would cost a read of etcd on each refresh.",
        metactl: Some("node show"),
        parameters: &[CLUSTER],
    },
    Endpoint {
        name: "/regions",
        description: "Lists the regions.",
        metactl: Some("region list"),
        parameters: &[
            (
                "writer",
                "Selects regions by the state of their writer: `confirmed`, `unconfirmed`, `in_doubt`, \
                 `opening`, `moving` or `none`.",
            ),
            ("node", "Selects the regions of this datanode."),
            ("cluster", "Selects the regions whose datanodes have this cluster id."),
            ("group", "Selects the regions of this group or keyspace."),
            LIMIT,
            AFTER,
        ],
    },
    Endpoint {
        name: "/regions/{id}",
        description: "Returns one region, and explains its state.",
        metactl: Some("why region"),
        parameters: &[],
    },
    Endpoint {
        name: "/regions/{id}/history",
        description: "Lists the datanodes that have held the region, and when.",
        metactl: Some("history region"),
        parameters: &[("at", "Returns only the datanode that held the region at this time."), LIMIT, AFTER],
    },
    Endpoint {
        name: "/keyspaces",
        description: "Lists the keyspaces.",
        metactl: Some("keyspace list"),
        parameters: &[LIMIT, AFTER],
    },
    Endpoint {
        name: "/keyspaces/{id}",
        description: "Returns the keyspace named `{id}`, and lists its regions in key order.",
        metactl: Some("keyspace show"),
        parameters: &[LIMIT, AFTER],
    },
    Endpoint {
        name: "/keyspaces/{id}/advice",
        description: "Lists the splits, merges and moves that the leader recommends for the keyspace.",
        metactl: Some("keyspace advise"),
        parameters: &[LIMIT, AFTER],
    },
    Endpoint {
        name: "/keyspaces/{id}/map",
        description: "Summarizes the keyspace's regions in key order. Each item, called a cell, combines one \
                      or more neighbouring regions.",
        metactl: None,
        parameters: &[
            ("cells", "The maximum number of cells, up to 256. The default is 128."),
            ("after", "The number of regions to skip, counted from the start of the keyspace."),
            ("count", "The maximum number of regions to include in the summary."),
        ],
    },
    Endpoint {
        name: "/search",
        description: "Finds regions, datanodes, replicas and keyspaces, and the region that owns a key.",
        metactl: None,
        parameters: &[
            ("q", "The text to search for."),
            ("keyspace", "Searches only for the region that owns the key `q` in this keyspace."),
        ],
    },
    Endpoint {
        name: "/events",
        description: "Lists the events, oldest first. A page may exceed `limit`, because events with the \
                      same `id` stay on one page.",
        metactl: Some("events"),
        parameters: &[
            ("kind", "Selects events by kind, such as `node_lost`."),
            ("node", "Selects the events of this datanode."),
            ("region", "Selects the events of this region."),
            ("actor", "Selects the events that this user caused. `metasrv` selects automatic decisions."),
            ("since", "Selects events at or after this time."),
            ("until", "Selects events at or before this time."),
            ("find", "Selects events whose explanation contains this text."),
            (
                "grouped",
                "With `true`, combines each event and the events that it caused into one item, like the \
                 table of `metactl events`. The newest item comes first.",
            ),
            (
                "group",
                "Expands one item of a `grouped=true` response into its events. Pass the value of that \
                 item's `group` field.",
            ),
            LIMIT,
            AFTER,
        ],
    },
    Endpoint {
        name: "/procedures",
        description: "Lists the running migrations and drains.",
        metactl: Some("procedure list"),
        parameters: &[LIMIT, AFTER],
    },
    Endpoint {
        name: "/balance",
        description: "Returns the state and the plan of automatic balancing. Avoid polling this route, \
                      because each request makes the leader examine all regions.",
        metactl: Some("balance show"),
        parameters: &[CLUSTER],
    },
    Endpoint {
        name: "/series",
        description: "Returns the data of the console's charts.",
        metactl: None,
        parameters: &[
            ("node", "Returns the charts of this datanode, instead of those of the cluster."),
            CLUSTER,
        ],
    },
];

/// The actions, which are posted to `/api/v1/actions/NAME`.
pub const ACTIONS: [Endpoint; 9] = [
    Endpoint {
        name: "set_failover",
        description: "Pauses or resumes automatic failovers. Give either `pause_ms` or `resume_ms`.",
        metactl: Some("failover"),
        parameters: &[
            ("pause_ms", "Pauses failovers for this long."),
            (
                "resume_ms",
                "Ends the pause. A duration above 0 also overrides the failover brake for that long. The \
                 brake blocks failovers when many datanodes go silent together.",
            ),
        ],
    },
    Endpoint {
        name: "set_maintenance",
        description: "Switches maintenance mode on or off. In maintenance mode, no region moves \
                      automatically.",
        metactl: Some("maintenance"),
        parameters: &[("on", "Required. `true` switches maintenance mode on, and `false` switches it off.")],
    },
    Endpoint {
        name: "cordon_node",
        description: "Stops or resumes placing new regions on a datanode.",
        metactl: Some("node cordon"),
        parameters: &[
            NODE_ID,
            CLUSTER_ID,
            (
                "cordoned",
                "Required. `true` stops placing new regions on the datanode, and `false` allows them again.",
            ),
        ],
    },
    Endpoint {
        name: "drain_node",
        description: "Stops placing new regions on a datanode, and moves all its regions to other datanodes.",
        metactl: Some("node drain"),
        parameters: &[NODE_ID, CLUSTER_ID],
    },
    Endpoint {
        name: "announce_restart",
        description: "Delays the failover of a datanode's regions while the datanode restarts.",
        metactl: Some("node restarting"),
        parameters: &[
            NODE_ID,
            CLUSTER_ID,
            (
                "for_ms",
                "Required. The longest time to delay the failover. 0 withdraws an earlier announcement of a \
                 restart.",
            ),
        ],
    },
    Endpoint {
        name: "migrate_region",
        description: "Moves a region to another datanode.",
        metactl: Some("region migrate"),
        parameters: &[
            ("region_id", "Required. The region's id."),
            ("to_node", "The target datanode. By default, the leader chooses one."),
        ],
    },
    Endpoint {
        name: "rebalance",
        description: "Starts one round of moves that spread the regions more evenly over the datanodes.",
        metactl: Some("rebalance"),
        parameters: &[CLUSTER_ID],
    },
    Endpoint {
        name: "cancel_procedure",
        description: "Cancels a running migration or drain.",
        metactl: Some("procedure cancel"),
        parameters: &[("id", "Required. The procedure's id.")],
    },
    Endpoint {
        name: "transfer_leadership",
        description: "Hands leadership to another replica.",
        metactl: Some("leader transfer"),
        parameters: &[(
            "to",
            "The name of the replica that should lead. By default, the standby that has waited longest in \
             the election takes over.",
        )],
    },
];
