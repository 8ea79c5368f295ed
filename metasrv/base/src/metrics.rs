//! Every metric of a replica, in one list.
//!
//! The list below is the only place where a metric gets its name, its labels and its HELP. Names follow Prometheus'
//! conventions: the prefix `metasrv_`, base units, `_total` for counters. A field is the name without prefix, unit
//! and `_total`. `docs/reference/metrics.md` is generated from the list.

mod labels;
mod leader;

pub use labels::Values;
pub use leader::NodeGauges;
use metasrv_settings::build;
use prometheus::{
    Encoder, Gauge, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    Opts, Registry, TextEncoder,
};

use crate::conditions::Conditions;
use crate::lag::SharedLags;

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
    /// The values of each label, in the order of `labels`.
    pub values: &'static [Values],
    /// The metric's HELP text.
    pub help: &'static str,
    /// The heading under which `docs/reference/metrics.md` lists the metric.
    pub topic: &'static str,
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
    ($($topic:literal {
        $($field:ident: $kind:ident [$($label:literal: $values:ident),*] $name:literal $help:literal;)*
    })*) => {
        /// The metrics of one replica.
        pub struct Metrics {
            /// The registry that `/metrics` renders.
            pub registry: Registry,
            /// The replica's active conditions, which tools show and the `conditions` metric counts.
            pub found: Conditions,
            /// The lag of this replica and of the leader.
            pub lags: SharedLags,
            $($(#[doc = $help] pub $field: $kind,)*)*
        }

        /// Every metric, in the order of `docs/reference/metrics.md`.
        pub const FAMILIES: &[Family] = &[
            $($(Family {
                name: $name,
                kind: <$kind as Announced>::KIND,
                labels: &[$($label),*],
                values: &[$(labels::$values),*],
                help: $help,
                topic: $topic,
            },)*)*
        ];

        impl Metrics {
            fn build() -> Result<Metrics, prometheus::Error> {
                let registry = Registry::new();
                let mut families = FAMILIES.iter();
                $($(let $field = <$kind as Announced>::make(families.next().ok_or(prometheus::Error::AlreadyReg)?)?;
                registry.register(Box::new($field.clone()))?;)*)*
                Ok(Metrics { registry, found: Conditions::default(), lags: SharedLags::default(), $($($field,)*)* })
            }

            /// Makes every family appear in the output.
            #[cfg(test)]
            fn touch(&self) {
                $($(self.$field.touch(&[$($label),*]);)*)*
            }
        }
    };
}

metrics! {
    "Health" {
        build_info: IntGaugeVec ["version": VERSION, "commit": COMMIT] "metasrv_build_info"
            "Always 1. The labels identify the running build.";
        ready: IntGauge [] "metasrv_ready"
            "1 if /readyz reports this replica as ready, else 0.";
        verdict: IntGaugeVec ["verdict": VERDICT] "metasrv_verdict"
            "The cluster's overall health: 1 for the current verdict, and 0 for the others. A standby that \
             knows the leader reports 0 for every verdict.";
        conditions: IntGaugeVec ["condition": CONDITION] "metasrv_conditions"
            "Number of active conditions (faults) of each kind that this replica has detected.";
        crash_loops: IntGaugeVec ["keyspace": KEYSPACE, "exit_code": EXIT_CODE] "metasrv_crash_loop_exits"
            "Exits in a row of an application that has the condition `crash_loop`. Absent for any other.";
        log_lines_dropped: IntCounter [] "metasrv_log_lines_dropped_total"
            "Log lines that this replica dropped, because its stderr was not read in time.";
    }
    "Heartbeats" {
        streams: IntGauge [] "metasrv_streams"
            "Number of open heartbeat streams.";
        pushers: IntGaugeVec ["role": ROLE] "metasrv_pushers"
            "Number of connected nodes to which the leader can send instructions.";
        heartbeats: IntCounterVec ["role": ROLE, "result": HEARTBEAT_RESULT] "metasrv_heartbeats_total"
            "Heartbeats that this replica has answered.";
        heartbeat_duration: Histogram [] "metasrv_heartbeat_duration_seconds"
            "Time to handle one heartbeat.";
        heartbeat_interval: Gauge [] "metasrv_heartbeat_interval_seconds"
            "Heartbeat interval that the leader tells nodes to use. The interval grows when the number of \
             nodes exceeds the setting full-rate-nodes, or the leader is overloaded.";
        region_lease: Gauge [] "metasrv_region_lease_seconds"
            "Length of the region leases that the leader grants. It exceeds the setting region-lease while the \
             leader is overloaded, or the fleet needs a longer heartbeat interval.";
        lag: Gauge [] "metasrv_lag_seconds"
            "Recent peak of the time for which a message waits before this replica handles it.";
        busy: Gauge [] "metasrv_busy_ratio"
            "Share of the time in which the threads that serve gRPC and UDP had work. At 1, the replica is saturated.";
        heartbeat_refused: IntCounterVec ["reason": HEARTBEAT_REFUSAL] "metasrv_heartbeat_refused_total"
            "Heartbeat streams that this replica refused or closed with an error.";
        region_lists: IntCounter [] "metasrv_region_lists_total"
            "Full lists of regions that the leader received from datanodes that support checksums of the list.";
        region_lists_wanted: IntCounter [] "metasrv_region_lists_wanted_total"
            "Times that the leader asked a datanode for its full list of regions, because the list's \
             checksum in a heartbeat differed from the one that the leader expected.";
        lane_nodes: IntGauge [] "metasrv_lane_nodes"
            "Number of datanodes that renew their leases by UDP.";
        lane_datagrams: IntCounterVec ["outcome": DATAGRAM_OUTCOME] "metasrv_lane_datagrams_total"
            "UDP datagrams that this replica received for lease renewal.";
        lane_questions: IntCounter [] "metasrv_lane_questions_total"
            "Times that the leader asked a datanode for an immediate heartbeat, because the datanode's lease \
             renewals over UDP had stopped.";
        lane_suspicions: IntCounter [] "metasrv_lane_suspicions_total"
            "Times that a datanode did not answer a request for an immediate heartbeat in time. The leader \
             sends this request when the datanode's lease renewals over UDP stop.";
    }
    "Leader election" {
        leader: IntGauge [] "metasrv_leader"
            "1 if this replica is the leader, else 0.";
        term: IntGauge [] "metasrv_term"
            "Most recent term (election number) in which this replica was the leader, or 0 if it has never \
             led.";
        elections: IntCounterVec ["outcome": ELECTION_OUTCOME] "metasrv_elections_total"
            "Election campaigns that this replica has finished.";
        step_downs: IntCounterVec ["reason": STEP_DOWN] "metasrv_step_downs_total"
            "Times that this replica stopped being the leader.";
        renewals_withheld: IntCounter [] "metasrv_renewals_withheld_total"
            "Times that the leader skipped a renewal of its etcd lease because it failed its self-test. In \
             that test, the leader sends a heartbeat to its own port and must get a response.";
        depositions: IntCounterVec ["evidence": DEPOSITION_EVIDENCE] "metasrv_depositions_total"
            "Times that this replica revoked a failed leader's etcd lease, so that a new leader could be \
             elected sooner.";
        takeovers: IntCounterVec ["state": TAKEOVER_SOURCE] "metasrv_takeovers_total"
            "Times that this replica loaded the metadata to start leading.";
        takeover_duration: Histogram [] "metasrv_takeover_duration_seconds"
            "Time from winning an election until this replica leads.";
        mirror_revision: IntGauge [] "metasrv_mirror_revision"
            "Metadata store revision of the mirror, which is a standby's in-memory copy of the metadata. 0 \
             while the mirror is empty.";
        mirror_age: IntGauge [] "metasrv_mirror_age_seconds"
            "Whole seconds since this standby's copy of the metadata (the mirror) was last known to be up to \
             date.";
        mirror_restarts: IntCounterVec ["reason": RELOAD] "metasrv_mirror_restarts_total"
            "Times that this replica had to restart the watch that updates its copy of the metadata (the \
             mirror).";
    }
    "Routes" {
        route_watchers: IntGauge [] "metasrv_route_watchers"
            "Number of open streams on which clients watch routes. A route names the datanode that holds a \
             region.";
        route_watches: IntCounterVec ["began": WATCH_START] "metasrv_route_watches_total"
            "Route watches that clients requested. The label says how each watch started.";
        route_changes: IntCounter [] "metasrv_route_changes_total"
            "Route changes that this replica has received from the metadata store.";
        route_board_revision: IntGauge [] "metasrv_route_board_revision"
            "Metadata store revision of the routes that this replica serves. 0 until the routes are loaded.";
        route_board_restarts: IntCounterVec ["reason": RELOAD] "metasrv_route_board_restarts_total"
            "Times that this replica had to restart its watch on the routes in the metadata store.";
    }
    "Datanodes, regions and failover" {
        nodes: IntGaugeVec ["health": NODE_HEALTH] "metasrv_nodes"
            "Number of datanodes in each state of health.";
        nodes_unfit: IntGaugeVec ["state": UNFIT_STATE] "metasrv_nodes_unfit"
            "Number of live datanodes that are unfit to get new regions. A datanode becomes unfit if its \
             test writes to the storage fail, or if the leader cannot connect to its port.";
        nodes_missing: IntGauge [] "metasrv_nodes_missing"
            "Number of datanodes that are down, with or without regions. A cordoned datanode is not counted.";
        regions: IntGauge [] "metasrv_regions"
            "Number of regions that are assigned to a datanode.";
        region_grants: IntCounter [] "metasrv_region_grants_total"
            "Region leases that the leader granted or renewed.";
        regions_closeable: IntCounter [] "metasrv_regions_closeable_total"
            "Times that a datanode reported having a region open, although the region is not assigned to \
             that datanode.";
        regions_waiting: IntGauge [] "metasrv_regions_waiting"
            "Number of regions that wait for a failover, because their datanode is lost or has stopped.";
        regions_past_lease: IntGauge [] "metasrv_regions_past_lease"
            "Number of regions that await a failover, but whose silent datanode may still be writing. This \
             happens on a storage that fences, where a datanode keeps writing after its leases expire.";
        regions_stuck: IntGauge [] "metasrv_regions_stuck"
            "Number of stuck regions. A region is stuck if it has writes in flight, but no write has \
             finished for five seconds.";
        failovers_held: IntGaugeVec ["why": FAILOVER_HOLD] "metasrv_failovers_held"
            "1 if automatic failovers are on hold for the reason in the label, else 0.";
        failovers: IntCounter [] "metasrv_region_failovers_total"
            "Regions that failed over to another datanode.";
        evacuations: IntCounter [] "metasrv_evacuations_total"
            "Regions that failed over from an impaired datanode, which sends heartbeats but cannot write or \
             cannot be reached. Each is also counted as a failover.";
        instructions: IntCounterVec ["action": INSTRUCTION, "outcome": INSTRUCTION_OUTCOME]
            "metasrv_instructions_total"
            "Instructions from the leader to datanodes.";
        mailbox_messages: IntCounterVec ["outcome": REPLY] "metasrv_mailbox_messages_total"
            "Replies of nodes to the leader's instructions.";
    }
    "Migrations, balancing and sharding" {
        procedures: IntGaugeVec ["kind": PROCEDURE] "metasrv_procedures"
            "Number of running migrations and drains.";
        migrations: IntCounterVec ["outcome": MIGRATION_OUTCOME] "metasrv_migrations_total"
            "Migrations that ended while this replica was the leader.";
        migration_stopped: Histogram [] "metasrv_migration_stopped_seconds"
            "Time for which a migration pauses a region's writes. The measurement starts when the leader \
             records its decision to stop writes on the source datanode, and ends when the leader commits \
             the region's new route. Migrations on a storage that fences are not counted.";
        balance_moves: IntCounterVec ["rule": BALANCE_RULE, "outcome": MOVE_OUTCOME]
            "metasrv_balance_moves_total"
            "Moves of regions that automatic balancing attempted.";
        balance_pending_moves: IntGauge [] "metasrv_balance_pending_moves"
            "Number of planned balancing moves that have not started. The gauge counts at most 100 moves per \
             cluster, and omits the moves that even out load.";
        sharding_steps: IntCounterVec ["step": SHARDING_STEP, "outcome": SHARDING_OUTCOME]
            "metasrv_sharding_steps_total"
            "Splits, merges and moves that automatic sharding attempted or recommended.";
        fleet_load: IntGauge [] "metasrv_fleet_load"
            "Total read and write load of all live datanodes, per second. The datanode's program defines the \
             unit, such as one request.";
        fleet_highest_level: Gauge [] "metasrv_fleet_highest_level"
            "Load of the busiest datanode divided by its fair share of the total load, where shares are \
             proportional to the datanodes' weights. 1 means an even load, and 0 means no load.";
        fleet_spare_nodes: IntGauge [] "metasrv_fleet_spare_nodes"
            "Number of datanodes that the cluster can lose and still have room for all regions. The count \
             assumes that the largest datanodes fail first. -1 if there is already too little room.";
    }
    "Followers" {
        followers: IntGaugeVec ["state": FOLLOWER_STATE] "metasrv_followers"
            "Number of followers (read-only copies of regions) in each state.";
        follower_lag: Gauge [] "metasrv_follower_lag_max_seconds"
            "Highest lag that a connected datanode reports for a follower (a read-only copy of a region). \
             The lag is an upper bound on how far the follower is behind the region's writer.";
        follower_failovers: IntCounterVec ["target": FAILOVER_TARGET] "metasrv_follower_failovers_total"
            "Failovers of regions that have followers (read-only copies). The label says whether the \
             region's new datanode had an up-to-date follower.";
    }
    "Metadata store" {
        fenced_writes: IntCounterVec ["outcome": COMMIT_OUTCOME] "metasrv_fenced_writes_total"
            "Transactions that this replica tried to write to the metadata store as the leader.";
        write_behind_keys: IntGauge [] "metasrv_write_behind_keys"
            "Number of keys in the write-behind queue. Through this queue, the leader writes each node's \
             statistics and time of last activity to the metadata store asynchronously.";
        write_behind_bytes: IntGauge [] "metasrv_write_behind_bytes"
            "Size of the keys and values in the leader's write-behind queue, which holds node statistics and \
             activity times.";
        write_behind_transactions: IntCounterVec ["outcome": BATCH_OUTCOME]
            "metasrv_write_behind_transactions_total"
            "Batches that the leader tried to write to the metadata store from its write-behind queue, which \
             holds node statistics and activity times.";
        write_behind_lag_seconds: Histogram [] "metasrv_write_behind_lag_seconds"
            "Time that node statistics and activity times spend in the leader's write-behind queue until \
             they are committed. Measured for the oldest record of each batch.";
        write_behind_refused: IntCounter [] "metasrv_write_behind_refused_total"
            "Updates of node statistics and activity times that the leader could not add to its write-behind \
             queue, because the queue was full.";
        store_out_of_space: IntGauge [] "metasrv_store_out_of_space"
            "1 if the metadata store refused this replica's last write for lack of space, else 0.";
        etcd_size: IntGauge [] "metasrv_etcd_size_bytes"
            "Size of the largest database among the etcd members. 0 if no member reports its size.";
        etcd_quota: IntGauge [] "metasrv_etcd_quota_bytes"
            "Space quota of the etcd member with the largest database. 0 if the member does not show it.";
        etcd_full_in: Gauge [] "metasrv_etcd_full_in_seconds"
            "Estimated time until etcd reaches its quota, while it grows without compaction. Otherwise 0.";
        etcd_requests: IntCounterVec ["operation": ETCD_OPERATION, "outcome": ETCD_OUTCOME]
            "metasrv_etcd_requests_total"
            "Requests that this replica sent to etcd.";
        etcd_request_duration: HistogramVec ["operation": ETCD_OPERATION]
            "metasrv_etcd_request_duration_seconds"
            "Duration of a request to etcd, including its retries.";
    }
    "Connections and calls" {
        connections_ended: IntCounterVec ["reason": CONNECTION_END] "metasrv_connections_ended_total"
            "Connections to the gRPC port that this replica closed without serving a request.";
        tls_refused: IntCounterVec ["reason": TLS_REFUSAL] "metasrv_tls_refused_total"
            "Connections and calls that were refused because of TLS or a certificate.";
        tls_certificate_expiry: IntGauge [] "metasrv_tls_certificate_expiry_timestamp_seconds"
            "Time at which this replica's certificate expires, in seconds since 1970. 0 without TLS.";
        admin_requests: IntCounterVec ["method": METHOD, "code": CODE] "metasrv_admin_requests_total"
            "Calls of the administrative gRPC services, such as Admin, Operations and Inspection.";
    }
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
        for Family { name, kind, labels, help, .. } in FAMILIES {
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
}
