//! Every metric of a replica, in one list.
//!
//! The list below is the only place where a metric gets its name, its labels and its HELP. Names follow Prometheus'
//! conventions: the prefix `metasrv_`, base units, `_total` for counters. A field is the name without prefix, unit
//! and `_total`. `docs/metrics.md` repeats the list for operators, and a test compares the two.

use metasrv_settings::build;
use prometheus::{
    Encoder, Gauge, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    Opts, Registry, TextEncoder,
};

use crate::conditions::Conditions;

/// Histogram buckets, in seconds. They range from below 0.1 ms, the time to handle a heartbeat, to 5 s, when
/// every caller has timed out.
const DURATION_BUCKETS: [f64; 15] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
];

/// The declaration of a metric family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Family {
    /// The full metric name, including prefix and unit.
    pub name: &'static str,
    /// The metric type: `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// The names of the metric's labels.
    pub labels: &'static [&'static str],
    /// The metric's HELP text, as one sentence.
    pub help: &'static str,
}

/// A metric type that can be created from its [`Family`] declaration.
trait Announced: Sized {
    const KIND: &'static str;
    fn make(family: &Family) -> Result<Self, prometheus::Error>;
    /// Records a sample, so that the metric appears in the output.
    #[cfg(test)]
    fn touch(&self, labels: &[&str]);
}

macro_rules! announced {
    ($kind:ident, $name:literal, |$family:ident| $make:expr, |$metric:ident, $labels:ident| $touch:expr) => {
        impl Announced for $kind {
            const KIND: &'static str = $name;
            fn make($family: &Family) -> Result<$kind, prometheus::Error> {
                $make
            }
            #[cfg(test)]
            fn touch(&self, $labels: &[&str]) {
                let $metric = self;
                $touch
            }
        }
    };
}

fn histogram(family: &Family) -> HistogramOpts {
    HistogramOpts::new(family.name, family.help).buckets(DURATION_BUCKETS.to_vec())
}

announced!(IntCounter, "counter", |f| IntCounter::new(f.name, f.help), |m, _labels| m.inc());
announced!(IntGauge, "gauge", |f| IntGauge::new(f.name, f.help), |m, _labels| m.inc());
announced!(Gauge, "gauge", |f| Gauge::new(f.name, f.help), |m, _labels| m.inc());
announced!(Histogram, "histogram", |f| Histogram::with_opts(histogram(f)), |m, _labels| m.observe(0.1));
announced!(
    IntCounterVec,
    "counter",
    |f| IntCounterVec::new(Opts::new(f.name, f.help), f.labels),
    |m, labels| m.with_label_values(labels).inc()
);
announced!(IntGaugeVec, "gauge", |f| IntGaugeVec::new(Opts::new(f.name, f.help), f.labels), |m, labels| m
    .with_label_values(labels)
    .inc());
announced!(HistogramVec, "histogram", |f| HistogramVec::new(histogram(f), f.labels), |m, labels| m
    .with_label_values(labels)
    .observe(0.1));

macro_rules! metrics {
    ($($field:ident: $kind:ident [$($label:literal),*] $name:literal $help:literal;)*) => {
        /// The metrics of one replica.
        pub struct Metrics {
            /// The registry that `/metrics` renders.
            pub registry: Registry,
            /// The replica's active conditions, which tools show and the `conditions` metric counts.
            pub found: Conditions,
            $(#[doc = $help] pub $field: $kind,)*
        }

        /// Every metric, in the order of `docs/metrics.md`.
        pub const FAMILIES: &[Family] = &[
            $(Family { name: $name, kind: <$kind as Announced>::KIND, labels: &[$($label),*], help: $help },)*
        ];

        impl Metrics {
            fn build() -> Result<Metrics, prometheus::Error> {
                let registry = Registry::new();
                let mut families = FAMILIES.iter();
                $(let $field = <$kind as Announced>::make(families.next().ok_or(prometheus::Error::AlreadyReg)?)?;
                registry.register(Box::new($field.clone()))?;)*
                Ok(Metrics { registry, found: Conditions::default(), $($field),* })
            }

            /// Makes every family appear in the output.
            #[cfg(test)]
            fn touch(&self) {
                $(self.$field.touch(&[$($label),*]);)*
            }
        }
    };
}

metrics! {
    build_info: IntGaugeVec ["version", "commit"] "metasrv_build_info"
        "Always 1. The labels are the version and the commit of the running build.";
    ready: IntGauge [] "metasrv_ready"
        "1 while /readyz reports this replica as ready, else 0.";
    verdict: IntGaugeVec ["verdict"] "metasrv_verdict"
        "1 for the current verdict: healthy, settling, planned or unhealthy. All are 0 on a standby that knows the leader.";
    conditions: IntGaugeVec ["condition"] "metasrv_conditions"
        "Faults that this replica sees now; docs/runbook.md lists them.";
    region_lists_wanted: IntCounter [] "metasrv_region_lists_wanted_total"
        "Heartbeats whose digest of regions did not match, so that the full list was requested.";
    streams: IntGauge [] "metasrv_streams"
        "Heartbeat streams that are open.";
    pushers: IntGaugeVec ["role"] "metasrv_pushers"
        "Connected nodes that can receive instructions, by role.";
    heartbeats: IntCounterVec ["role", "result"] "metasrv_heartbeats_total"
        "Heartbeats answered, by the node's role and the result.";
    heartbeat_duration: Histogram [] "metasrv_heartbeat_duration_seconds"
        "Time to handle one heartbeat.";
    heartbeat_interval: Gauge [] "metasrv_heartbeat_interval_seconds"
        "The interval that the leader sets; longer than configured beyond full-rate-nodes.";
    connections_ended: IntCounterVec ["reason"] "metasrv_connections_ended_total"
        "Connections to the gRPC port that were closed unserved: silent (no request), or exhausted (no file descriptor).";
    heartbeat_refused: IntCounterVec ["reason"] "metasrv_heartbeat_refused_total"
        "Heartbeat streams closed because of an invalid request, by reason.";
    lane_nodes: IntGauge [] "metasrv_lane_nodes"
        "Datanodes that renew their leases by UDP.";
    lane_datagrams: IntCounterVec ["outcome"] "metasrv_lane_datagrams_total"
        "Datagrams received: renewed, declined (the stream must renew), repeated (or overtaken), or invalid.";
    lane_questions: IntCounter [] "metasrv_lane_questions_total"
        "Heartbeats requested on a datanode's stream because its datagrams had stopped.";
    lane_suspicions: IntCounter [] "metasrv_lane_suspicions_total"
        "Heartbeats that were requested after a datanode's datagrams had stopped, and did not arrive in time.";
    leader: IntGauge [] "metasrv_leader"
        "1 while this replica leads, else 0.";
    term: IntGauge [] "metasrv_term"
        "The last term that this replica led; 0 if it never did.";
    elections: IntCounterVec ["outcome"] "metasrv_elections_total"
        "Finished election campaigns of this replica, by outcome.";
    step_downs: IntCounterVec ["reason"] "metasrv_step_downs_total"
        "Times that this replica stepped down as leader, by reason.";
    renewals_withheld: IntCounter [] "metasrv_renewals_withheld_total"
        "Renewals of the election lease that were skipped, because the leader did not answer its own probe heartbeat.";
    depositions: IntCounterVec ["evidence"] "metasrv_depositions_total"
        "Leaders whose lease this replica revoked: their process had exited, or a majority of replicas got no response from them.";
    takeovers: IntCounterVec ["state"] "metasrv_takeovers_total"
        "Terms that this replica began, by the source of its state: its mirror, or a full read of the store (list).";
    takeover_duration: Histogram [] "metasrv_takeover_duration_seconds"
        "Time from a confirmed election win until this replica leads.";
    mirror_revision: IntGauge [] "metasrv_mirror_revision"
        "Store revision of this replica's mirror, or 0 while the mirror is empty.";
    mirror_age: IntGauge [] "metasrv_mirror_age_seconds"
        "Whole seconds since the mirror was last known to be current.";
    mirror_restarts: IntCounterVec ["reason"] "metasrv_mirror_restarts_total"
        "Times that the mirror was reloaded, by the reason.";
    route_watchers: IntGauge [] "metasrv_route_watchers"
        "Open streams that watch routes.";
    route_watches: IntCounterVec ["began"] "metasrv_route_watches_total"
        "Route watches started: resumed, with a snapshot, with another snapshot later, or refused.";
    route_changes: IntCounter [] "metasrv_route_changes_total"
        "Route changes that this replica has received.";
    route_board_revision: IntGauge [] "metasrv_route_board_revision"
        "Store revision of the routes that this replica serves, or 0 until it has loaded them.";
    route_board_restarts: IntCounterVec ["reason"] "metasrv_route_board_restarts_total"
        "Times that the routes were reloaded for their watchers, by the reason.";
    nodes: IntGaugeVec ["health"] "metasrv_nodes"
        "Datanodes by their health, as the leader sees them; lost ones count while they hold regions.";
    regions: IntGauge [] "metasrv_regions"
        "Regions that have a route, as the leader knows them.";
    region_grants: IntCounter [] "metasrv_region_grants_total"
        "Region leases granted or renewed.";
    regions_closeable: IntCounter [] "metasrv_regions_closeable_total"
        "Reports of a region by a datanode to which that region is not routed.";
    regions_waiting: IntGauge [] "metasrv_regions_waiting"
        "Regions of lost or stopped datanodes that wait for a failover.";
    regions_past_lease: IntGauge [] "metasrv_regions_past_lease"
        "Regions whose silent datanode may still write without a lease, because fencing mode is on.";
    failovers_held: IntGaugeVec ["why"] "metasrv_failovers_held"
        "1 while automatic failovers are held, by the reason, else 0.";
    failovers: IntCounter [] "metasrv_region_failovers_total"
        "Regions that failed over to another datanode.";
    instructions: IntCounterVec ["action", "outcome"] "metasrv_instructions_total"
        "Instructions to datanodes, by action and outcome.";
    mailbox_messages: IntCounterVec ["outcome"] "metasrv_mailbox_messages_total"
        "Replies to mailbox messages, by whether they were still awaited.";
    fenced_writes: IntCounterVec ["outcome"] "metasrv_fenced_writes_total"
        "Transactions that only the leader may write, by their outcome.";
    write_behind_keys: IntGauge [] "metasrv_write_behind_keys"
        "Keys that are queued for asynchronous writes.";
    write_behind_bytes: IntGauge [] "metasrv_write_behind_bytes"
        "Bytes of the keys and values that are queued for asynchronous writes.";
    write_behind_transactions: IntCounterVec ["outcome"] "metasrv_write_behind_transactions_total"
        "Transactions of the write-behind, by their outcome.";
    write_behind_lag_seconds: Histogram [] "metasrv_write_behind_lag_seconds"
        "Time from a record's arrival in the write-behind to its commit, of the oldest record in each transaction.";
    write_behind_refused: IntCounter [] "metasrv_write_behind_refused_total"
        "Records that the write-behind rejected because its queue was full.";
    procedures: IntGaugeVec ["kind"] "metasrv_procedures"
        "Running migrations and drains, as the leader knows them.";
    migrations: IntCounterVec ["outcome"] "metasrv_migrations_total"
        "Migrations that ended in this leader's term, by their outcome.";
    balance_moves: IntCounterVec ["rule", "outcome"] "metasrv_balance_moves_total"
        "Automatic moves by the rule that wanted them (zones, capacity, count, load), and by outcome: done or failed.";
    balance_pending_moves: IntGauge [] "metasrv_balance_pending_moves"
        "Moves by zones, capacity and count that the planner wants and has not started, at most 100 per cluster.";
    followers: IntGaugeVec ["state"] "metasrv_followers"
        "Followers that the settings ask for (wanted), and those of them that are warm, loading or failed.";
    follower_lag: Gauge [] "metasrv_follower_lag_max_seconds"
        "The highest lag that a connected datanode has reported for its followers.";
    follower_failovers: IntCounterVec ["target"] "metasrv_follower_failovers_total"
        "Failovers of regions with followers, by the state of the target's copy: warm, loading or cold.";
    nodes_unfit: IntGaugeVec ["state"] "metasrv_nodes_unfit"
        "Live datanodes that get no regions because of failed storage checks or port probes: impaired, or on probation.";
    regions_stuck: IntGauge [] "metasrv_regions_stuck"
        "Regions that have writes in flight, none of which has ended for five seconds.";
    evacuations: IntCounter [] "metasrv_evacuations_total"
        "Regions that failed over from an impaired datanode. They also count as failovers.";
    fleet_load: IntGauge [] "metasrv_fleet_load"
        "Reads and writes of all live datanodes, in units per second.";
    fleet_highest_level: Gauge [] "metasrv_fleet_highest_level"
        "Load of the busiest datanode as a multiple of its share by weight, or 0 without load.";
    fleet_spare_nodes: IntGauge [] "metasrv_fleet_spare_nodes"
        "Number of the largest datanodes that could fail before the regions of a storage no longer fit, or -1 if they do not fit now.";
    sharding_steps: IntCounterVec ["step", "outcome"] "metasrv_sharding_steps_total"
        "Splits, merges and moves by load: done, begun (moves), refused, or only advised. Advice counts once per evaluation.";
    migration_stopped: Histogram [] "metasrv_migration_stopped_seconds"
        "Time from the stored decision that a region's node stops writing to the commit of its new route.";
    store_out_of_space: IntGauge [] "metasrv_store_out_of_space"
        "1 if the store refused this replica's last write for lack of space, else 0.";
    etcd_size: IntGauge [] "metasrv_etcd_size_bytes"
        "Size of the largest database among etcd's members; 0 if no member reports its size.";
    etcd_quota: IntGauge [] "metasrv_etcd_quota_bytes"
        "The quota of that member; 0 before etcd 3.6.";
    etcd_requests: IntCounterVec ["operation", "outcome"] "metasrv_etcd_requests_total"
        "Requests to etcd, by operation and outcome.";
    etcd_request_duration: HistogramVec ["operation"] "metasrv_etcd_request_duration_seconds"
        "Time that requests to etcd take, by operation.";
    tls_refused: IntCounterVec ["reason"] "metasrv_tls_refused_total"
        "Connections and calls refused because of their certificate, by the reason.";
    tls_certificate_expiry: IntGauge [] "metasrv_tls_certificate_expiry_timestamp_seconds"
        "Expiry time of this replica's certificate, in seconds since 1970; 0 without TLS.";
    admin_requests: IntCounterVec ["method", "code"] "metasrv_admin_requests_total"
        "Calls of the Admin, Operations and Inspection services, by method and gRPC status.";
}

impl Metrics {
    /// Creates and registers all metrics, with initial values of zero.
    pub fn new() -> Metrics {
        // Building fails only if a name in the static list is malformed or duplicated, which the tests rule
        // out.
        #[allow(clippy::expect_used)]
        let metrics = Metrics::build().expect("the list of metrics is sound");
        metrics.build_info.with_label_values(&[build::VERSION, build::commit()]).set(1);
        metrics
    }

    /// Renders all metrics in the Prometheus text format. Families without samples get HELP and TYPE lines
    /// too, so that any replica shows the full list.
    ///
    /// # Errors
    /// The Prometheus encoder fails.
    pub fn render(&self) -> Result<Vec<u8>, prometheus::Error> {
        let gathered = self.registry.gather();
        let mut text = Vec::new();
        TextEncoder::new().encode(&gathered, &mut text)?;
        for Family { name, kind, help, .. } in FAMILIES {
            if !gathered.iter().any(|family| family.name() == *name) {
                text.extend_from_slice(format!("# HELP {name} {help}\n# TYPE {name} {kind}\n").as_bytes());
            }
        }
        Ok(text)
    }
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn rendered() -> String {
        let metrics = Metrics::new();
        metrics.touch();
        String::from_utf8(metrics.render().unwrap()).unwrap()
    }

    #[test]
    fn every_family_is_rendered_with_help_and_type_before_its_first_use_and_after() {
        let unused = String::from_utf8(Metrics::new().render().unwrap()).unwrap();
        for text in [unused, rendered()] {
            every_family_is_in(&text);
        }
    }

    fn every_family_is_in(text: &str) {
        for family in FAMILIES {
            assert!(text.contains(&format!("# HELP {} {}\n", family.name, family.help)), "{}", family.name);
            assert!(text.contains(&format!("# TYPE {} {}\n", family.name, family.kind)), "{}", family.name);
        }
        assert_eq!(text.matches("# HELP ").count(), FAMILIES.len());
    }

    #[test]
    fn names_follow_the_conventions() {
        for Family { name, kind, labels, help } in FAMILIES {
            let plain = |text: &str| text.chars().all(|c| c.is_ascii_lowercase() || c == '_');
            assert!(name.starts_with("metasrv_") && plain(name), "{name}");
            assert_eq!(
                name.ends_with("_total"),
                *kind == "counter",
                "{name}: _total is for counters, all of them"
            );
            assert!(*kind != "histogram" || name.ends_with("_seconds"), "{name}: durations are in seconds");
            assert!(labels.iter().all(|label| plain(label) && *label != "le"), "{name}");
            assert!(help.ends_with('.') && !help.contains('\n'), "{name}: HELP is a sentence");
            for unit in ["_ms", "_millis", "_milliseconds", "_kilobytes", "_count", "_sum", "_bucket"] {
                assert!(!name.ends_with(unit), "{name}: {unit} is no base unit, or means something else");
            }
        }
        assert_eq!(FAMILIES.iter().map(|family| family.name).collect::<BTreeSet<_>>().len(), FAMILIES.len());
    }

    #[test]
    fn the_page_for_operators_lists_the_same() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/metrics.md");
        let page = std::fs::read_to_string(page).unwrap();
        let listed: Vec<&str> = page.lines().filter(|line| line.starts_with("| `metasrv_")).collect();
        let expected: Vec<String> = FAMILIES
            .iter()
            .map(|Family { name, kind, labels, help }| {
                let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
                format!("| `{name}` | {kind} | {} | {help} |", labels.join(", "))
            })
            .collect();
        assert_eq!(listed, expected, "docs/metrics.md should list:\n{}", expected.join("\n"));
    }
}
