//! The panels of the dashboard, row by row: from overall health to each component.

use super::dashboard::Seen::{Always, Rarely};
use super::dashboard::Shape::{Lines, Number};
use super::dashboard::{Panel, Seen, Shape};

/// Panels that belong together.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// What they are about.
    pub title: &'static str,
    /// They, from left to right.
    pub panels: &'static [Panel],
}

const fn panel(
    (title, shape, unit, seen): (&'static str, Shape, &'static str, Seen),
    about: &'static str,
    queries: &'static [(&'static str, &'static str)],
) -> Panel {
    Panel { title, shape, unit, about, queries, seen }
}

/// A quantile of a histogram, over all replicas; its label, where it has one that matters, after `le`.
macro_rules! quantile {
    ($quantile:literal, $name:literal $(, $by:literal)?) => {
        concat!(
            "histogram_quantile(", $quantile, ", sum by (le", $(", ", $by,)? ") (rate(", $name, "_bucket{@}[~])))"
        )
    };
}

/// Every row, from above.
pub const ROWS: &[Row] = &[
    Row { title: "Health", panels: HEALTH },
    Row { title: "Leadership", panels: LEADERSHIP },
    Row { title: "Heartbeats", panels: HEARTBEATS },
    Row { title: "Renewal lane", panels: RENEWAL_LANE },
    Row { title: "Leases, nodes and regions", panels: REGIONS },
    Row { title: "Procedures", panels: PROCEDURES },
    Row { title: "Balancing and capacity", panels: BALANCING },
    Row { title: "Sharding", panels: SHARDING },
    Row { title: "Followers", panels: FOLLOWERS },
    Row { title: "Store", panels: STORE },
    Row { title: "Calls", panels: CALLS },
];

const HEALTH: &[Panel] = &[
    panel(
        ("Unhealthy", Number, "none", Always),
        "1 while the verdict is unhealthy. `metactl status` names the cause and the fix.",
        &[("max(metasrv_verdict{@,verdict=\"unhealthy\"})", "")],
    ),
    panel(
        ("Leaders", Number, "none", Always),
        "One, except during an election.",
        &[("sum(metasrv_leader{@})", "")],
    ),
    panel(
        ("Term", Number, "none", Always),
        "Rises by one with each new leader.",
        &[("max(metasrv_term{@})", "")],
    ),
    panel(
        ("Ready replicas", Number, "none", Always),
        "All replicas should be ready. With only two, replacing a hung leader takes longer.",
        &[("sum(metasrv_ready{@})", "")],
    ),
    panel(
        ("Conditions", Number, "none", Always),
        "Faults and warnings that the replicas have detected. `metactl status` lists them.",
        &[("sum(metasrv_conditions{@})", "")],
    ),
    panel(
        ("Lost datanodes", Number, "none", Always),
        "Datanodes that have been silent for longer than their lease, and still hold regions.",
        &[("max(metasrv_nodes{@,health=\"lost\"})", "")],
    ),
    panel(
        ("Waiting regions", Number, "none", Always),
        "Regions without a writer, because their datanode is gone and they have not failed over yet.",
        &[("max(metasrv_regions_waiting{@})", "")],
    ),
    panel(
        ("Failovers held", Number, "none", Always),
        "1 while the brake holds failovers, or an operator has paused them.",
        &[("max(metasrv_failovers_held{@})", "")],
    ),
    panel(
        ("Verdict", Lines, "none", Always),
        "1 for the current verdict: healthy, settling, planned or unhealthy.",
        &[("max by (verdict) (metasrv_verdict{@})", "{{verdict}}")],
    ),
];

const LEADERSHIP: &[Panel] = &[
    panel(
        ("Leader", Lines, "none", Always),
        "1 for the replica that leads.",
        &[("metasrv_leader{@}", "{{instance}}")],
    ),
    panel(
        ("Elections", Lines, "none", Always),
        "Finished campaigns in the interval, by outcome.",
        &[("sum by (outcome) (increase(metasrv_elections_total{@}[~]))", "{{outcome}}")],
    ),
    panel(
        ("Step-downs and depositions", Lines, "none", Rarely),
        "Step-downs by their reason, depositions by their evidence.",
        &[
            ("sum by (reason) (increase(metasrv_step_downs_total{@}[~]))", "step-down: {{reason}}"),
            ("sum by (evidence) (increase(metasrv_depositions_total{@}[~]))", "deposed: {{evidence}}"),
        ],
    ),
    panel(
        ("Takeovers", Lines, "s", Rarely),
        "Time from a confirmed election win until the replica leads.",
        &[
            (quantile!("0.5", "metasrv_takeover_duration_seconds"), "median"),
            (quantile!("0.99", "metasrv_takeover_duration_seconds"), "99 %"),
        ],
    ),
    panel(
        ("Renewals withheld", Lines, "none", Always),
        "The leader did not answer its own probe heartbeat in time. If that goes on, another replica takes over.",
        &[("increase(metasrv_renewals_withheld_total{@}[~])", "{{instance}}")],
    ),
    panel(
        ("Age of mirrors", Lines, "s", Always),
        "Age of each standby's copy of the metadata. Up to a second is normal.",
        &[("metasrv_mirror_age_seconds{@}", "{{instance}}")],
    ),
    panel(
        ("Mirror reloads", Lines, "none", Rarely),
        "By the reason: docs/reference/metrics.md explains each.",
        &[("sum by (reason) (increase(metasrv_mirror_restarts_total{@}[~]))", "{{reason}}")],
    ),
    panel(
        ("Takeovers by source of the state", Lines, "none", Rarely),
        "The mirror, or a full read of the store (list), which takes longer.",
        &[("sum by (state) (increase(metasrv_takeovers_total{@}[~]))", "{{state}}")],
    ),
    panel(
        ("Versions", Lines, "none", Always),
        "More than one during a rolling upgrade only.",
        &[("count by (version, commit) (metasrv_build_info{@})", "{{version}} {{commit}}")],
    ),
];

const HEARTBEATS: &[Panel] = &[
    panel(
        ("Heartbeats", Lines, "ops", Always),
        "Answered heartbeats, by the node's role and the result.",
        &[("sum by (role, result) (rate(metasrv_heartbeats_total{@}[~]))", "{{role}}: {{result}}")],
    ),
    panel(
        ("Time for one heartbeat", Lines, "s", Always),
        "Time that the leader spends handling a heartbeat.",
        &[
            (quantile!("0.5", "metasrv_heartbeat_duration_seconds"), "median"),
            (quantile!("0.99", "metasrv_heartbeat_duration_seconds"), "99 %"),
        ],
    ),
    panel(
        ("Lag", Lines, "s", Always),
        "Time for which a message waits before a replica handles it. From 0.2 s, the leader is overloaded.",
        &[("metasrv_lag_seconds{@}", "{{instance}}")],
    ),
    panel(
        ("Busy threads", Lines, "percentunit", Always),
        "Share of the time in which the threads for connections have work.",
        &[("metasrv_busy_ratio{@}", "{{instance}}")],
    ),
    panel(
        ("Heartbeats refused", Lines, "ops", Rarely),
        "Streams closed because of an invalid request.",
        &[("sum by (reason) (rate(metasrv_heartbeat_refused_total{@}[~]))", "{{reason}}")],
    ),
    panel(
        ("Streams", Lines, "none", Always),
        "Open heartbeat streams. Nodes connect to the leader.",
        &[("metasrv_streams{@}", "{{instance}}")],
    ),
    panel(
        ("Nodes that can receive instructions", Lines, "none", Always),
        "By their role.",
        &[("sum by (role) (metasrv_pushers{@})", "{{role}}")],
    ),
    panel(
        ("Instructions", Lines, "ops", Rarely),
        "Instructions to datanodes by action and outcome, and replies by whether they were still awaited.",
        &[
            ("sum by (action, outcome) (rate(metasrv_instructions_total{@}[~]))", "{{action}}: {{outcome}}"),
            ("sum by (outcome) (rate(metasrv_mailbox_messages_total{@}[~]))", "replies: {{outcome}}"),
        ],
    ),
];

const RENEWAL_LANE: &[Panel] = &[
    panel(
        ("Datanodes on the lane", Lines, "none", Always),
        "Datanodes that renew their leases over UDP, beside all live ones. A gap suggests that UDP is blocked.",
        &[("max(metasrv_lane_nodes{@})", "on the lane"), ("max(metasrv_nodes{@,health=\"alive\"})", "alive")],
    ),
    panel(
        ("Renewal datagrams", Lines, "ops", Rarely),
        "Received datagrams, by outcome.",
        &[("sum by (outcome) (rate(metasrv_lane_datagrams_total{@}[~]))", "{{outcome}}")],
    ),
    panel(
        ("Interrupted renewals", Lines, "none", Always),
        "Heartbeats requested because a datanode's datagrams had stopped, and requests that timed out.",
        &[
            ("sum(increase(metasrv_lane_questions_total{@}[~]))", "requested"),
            ("sum(increase(metasrv_lane_suspicions_total{@}[~]))", "timed out"),
        ],
    ),
];

const REGIONS: &[Panel] = &[
    panel(
        ("Leases of regions", Lines, "ops", Always),
        "Leases granted or renewed. Falls to zero while there is no leader.",
        &[("sum(rate(metasrv_region_grants_total{@}[~]))", "granted")],
    ),
    panel(
        ("Regions", Lines, "none", Always),
        "All regions, and those waiting for a failover.",
        &[("max(metasrv_regions{@})", "regions"), ("max(metasrv_regions_waiting{@})", "waiting")],
    ),
    panel(
        ("Datanodes", Lines, "none", Always),
        "By their health.",
        &[("max by (health) (metasrv_nodes{@})", "{{health}}")],
    ),
    panel(
        ("Failovers", Lines, "none", Always),
        "Regions that failed over in the interval.",
        &[("sum(increase(metasrv_region_failovers_total{@}[~]))", "regions")],
    ),
    panel(
        ("Why failovers are held", Lines, "none", Always),
        "1 for the current reason.",
        &[("max by (why) (metasrv_failovers_held{@})", "{{why}}")],
    ),
    panel(
        ("Regions to be closed", Lines, "ops", Always),
        "Regions reported by a datanode to which they are not routed.",
        &[("sum(rate(metasrv_regions_closeable_total{@}[~]))", "reported")],
    ),
    panel(
        ("Datanodes that get no regions", Lines, "none", Rarely),
        "Impaired by failed storage checks or port probes, or on probation afterwards.",
        &[("max by (state) (metasrv_nodes_unfit{@})", "{{state}}")],
    ),
    panel(
        ("Stuck and evacuated regions", Lines, "none", Always),
        "Regions whose writes are stuck, and regions that left an impaired datanode in the interval.",
        &[
            ("max(metasrv_regions_stuck{@})", "stuck"),
            ("sum(increase(metasrv_evacuations_total{@}[~]))", "evacuated"),
        ],
    ),
];

const PROCEDURES: &[Panel] = &[
    panel(
        ("Running procedures", Lines, "none", Always),
        "Migrations and drains.",
        &[("max by (kind) (metasrv_procedures{@})", "{{kind}}")],
    ),
    panel(
        ("Finished migrations", Lines, "none", Rarely),
        "In the interval, by their outcome.",
        &[("sum by (outcome) (increase(metasrv_migrations_total{@}[~]))", "{{outcome}}")],
    ),
    panel(
        ("Without a writer during a migration", Lines, "s", Rarely),
        "Time from stopping the old writer to committing the new route.",
        &[
            (quantile!("0.5", "metasrv_migration_stopped_seconds"), "median"),
            (quantile!("0.99", "metasrv_migration_stopped_seconds"), "99 %"),
        ],
    ),
];

const BALANCING: &[Panel] = &[
    panel(
        ("Pending moves", Lines, "none", Always),
        "Moves that the planner wants and has not started. `metactl balance show` lists them.",
        &[("max(metasrv_balance_pending_moves{@})", "moves")],
    ),
    panel(
        ("Automatic moves", Lines, "none", Rarely),
        "Moves that ended in the interval, by rule and outcome.",
        &[("sum by (rule, outcome) (increase(metasrv_balance_moves_total{@}[~]))", "{{rule}}: {{outcome}}")],
    ),
    panel(
        ("Load of the fleet", Lines, "ops", Always),
        "Reads and writes of all live datanodes, in units per second.",
        &[("max(metasrv_fleet_load{@})", "load")],
    ),
    panel(
        ("Level of the busiest datanode", Lines, "none", Always),
        "Its load as a multiple of its share by weight. 1 is even.",
        &[("max(metasrv_fleet_highest_level{@})", "level")],
    ),
    panel(
        ("Spare datanodes", Lines, "none", Always),
        "Number of the largest datanodes that could fail before the regions no longer fit. -1: they do not fit now.",
        &[("min(metasrv_fleet_spare_nodes{@} and metasrv_leader{@} == 1)", "spare")],
    ),
];

const SHARDING: &[Panel] = &[
    panel(
        ("Sharding steps", Lines, "none", Rarely),
        "Splits, merges and moves by load in the interval, by outcome. `metactl keyspace advise` gives the reasons.",
        &[("sum by (step, outcome) (increase(metasrv_sharding_steps_total{@}[~]))", "{{step}}: {{outcome}}")],
    ),
    panel(
        ("Refused sharding steps", Lines, "none", Rarely),
        "A refused split often means that one key has most of the load. `metactl top` names the key.",
        &[("sum by (step) (increase(metasrv_sharding_steps_total{@,outcome=\"refused\"}[~]))", "{{step}}")],
    ),
];

const FOLLOWERS: &[Panel] = &[
    panel(
        ("Followers by state", Lines, "none", Rarely),
        "The wanted number of followers, and the states of those that exist. Normally all are warm.",
        &[("max by (state) (metasrv_followers{@})", "{{state}}")],
    ),
    panel(
        ("Highest follower lag", Lines, "s", Rarely),
        "The highest lag that any datanode reports. A follower is warm below three follow intervals, 3 s by default.",
        &[("max(metasrv_follower_lag_max_seconds{@})", "lag")],
    ),
    panel(
        ("Failovers of regions with followers", Lines, "none", Rarely),
        "In the interval, by the target: a warm follower, a loading one, or a datanode without a copy (cold).",
        &[("sum by (target) (increase(metasrv_follower_failovers_total{@}[~]))", "{{target}}")],
    ),
];

const STORE: &[Panel] = &[
    panel(
        ("Requests to etcd", Lines, "ops", Always),
        "By operation.",
        &[("sum by (operation) (rate(metasrv_etcd_requests_total{@}[~]))", "{{operation}}")],
    ),
    panel(
        ("Time for a request to etcd, 99 %", Lines, "s", Always),
        "By operation. Above half a second, the leader may lose its etcd lease.",
        &[(quantile!("0.99", "metasrv_etcd_request_duration_seconds", "operation"), "{{operation}}")],
    ),
    panel(
        ("Requests to etcd that failed", Lines, "ops", Rarely),
        "Refused, certainly not sent (unavailable), or of unknown outcome.",
        &[(
            "sum by (operation, outcome) (rate(metasrv_etcd_requests_total{@,outcome!=\"ok\"}[~]))",
            "{{operation}}: {{outcome}}",
        )],
    ),
    panel(
        ("Fenced writes", Lines, "ops", Rarely),
        "Transactions that only the leader may commit, by outcome.",
        &[("sum by (outcome) (rate(metasrv_fenced_writes_total{@}[~]))", "{{outcome}}")],
    ),
    panel(
        ("Lag of the write-behind", Lines, "s", Always),
        "From a record's arrival to its commit, of the oldest in each transaction.",
        &[
            (quantile!("0.5", "metasrv_write_behind_lag_seconds"), "median"),
            (quantile!("0.99", "metasrv_write_behind_lag_seconds"), "99 %"),
        ],
    ),
    panel(
        ("Queue of the write-behind", Lines, "none", Always),
        "Queued keys, and records dropped because the queue was full.",
        &[
            ("sum(metasrv_write_behind_keys{@})", "keys"),
            ("sum(increase(metasrv_write_behind_refused_total{@}[~]))", "refused"),
        ],
    ),
    panel(
        ("Bytes in the write-behind", Lines, "bytes", Always),
        "Size of the queued keys and values.",
        &[("sum(metasrv_write_behind_bytes{@})", "bytes")],
    ),
    panel(
        ("Transactions of the write-behind", Lines, "ops", Always),
        "By outcome.",
        &[("sum by (outcome) (rate(metasrv_write_behind_transactions_total{@}[~]))", "{{outcome}}")],
    ),
    panel(
        ("Out of space", Lines, "none", Always),
        "1 if etcd refused the replica's last write because it is out of space.",
        &[("metasrv_store_out_of_space{@}", "{{instance}}")],
    ),
];

const CALLS: &[Panel] = &[
    panel(
        ("Calls of operators and tools", Lines, "ops", Always),
        "Calls of the Admin and Operations services, by method and status.",
        &[("sum by (method, code) (rate(metasrv_admin_requests_total{@}[~]))", "{{method}}: {{code}}")],
    ),
    panel(
        ("Refused by certificates", Lines, "ops", Rarely),
        "Connections and calls, by the reason: docs/deploy/security.md.",
        &[("sum by (reason) (rate(metasrv_tls_refused_total{@}[~]))", "{{reason}}")],
    ),
    panel(
        ("Watchers of routes", Lines, "none", Always),
        "Streams on which frontends follow the routes.",
        &[("metasrv_route_watchers{@}", "{{instance}}")],
    ),
    panel(
        ("Routes", Lines, "ops", Rarely),
        "Route changes received, watches started, and reloads of the routes.",
        &[
            ("sum(rate(metasrv_route_changes_total{@}[~]))", "changes"),
            ("sum by (began) (rate(metasrv_route_watches_total{@}[~]))", "began: {{began}}"),
            ("sum by (reason) (rate(metasrv_route_board_restarts_total{@}[~]))", "reloaded: {{reason}}"),
        ],
    ),
];
