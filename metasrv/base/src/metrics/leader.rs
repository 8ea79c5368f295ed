//! Updates the metrics of the leader's control loop.
//!
//! The leader's gauges are reset to zero when the loop exits. Otherwise a former leader would export stale
//! values forever.

use std::time::Duration;

use metasrv_core::follower::plan::Census;

use super::Metrics;

/// Metric label values for the reasons why automatic failover is on hold.
pub const FAILOVER_HOLD_REASONS: [&str; 5] =
    ["paused", "maintenance", "too_many_silent", "calming_down", "stalled"];

/// Numbers of datanodes by health, and of the regions affected by lost datanodes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct NodeGauges {
    /// Number of datanodes with recent heartbeats.
    pub alive: usize,
    /// Number of datanodes whose heartbeats are overdue, but that are not lost yet.
    pub suspect: usize,
    /// Number of lost datanodes that still have regions.
    pub lost: usize,
    /// Number of datanodes that are lost or have exited, and are not cordoned.
    pub missing: usize,
    /// Number of regions on datanodes that are lost or whose process has exited.
    pub waiting: usize,
    /// Number of `waiting` regions that their datanode may still write to without a lease.
    pub past_lease: usize,
}

impl Metrics {
    /// Adds `regions` to the counter of failed-over regions.
    pub fn count_failovers(&self, regions: usize) {
        self.failovers.inc_by(u64::try_from(regions).unwrap_or(0));
    }

    /// Sets the gauges of running migrations and drains.
    pub fn count_procedures(&self, migrations: usize, drains: usize) {
        for (kind, count) in [("migration", migrations), ("drain", drains)] {
            self.procedures.with_label_values(&[kind]).set(gauge(count));
        }
    }

    /// Counts a finished migration by its outcome.
    pub fn count_migration(&self, outcome: &str) {
        self.migrations.with_label_values(&[outcome]).inc();
    }

    /// Counts a step of load-based sharding by its outcome: begun, done, refused or advised.
    pub fn count_sharding(&self, step: &str, outcome: &str) {
        self.sharding_steps.with_label_values(&[step, outcome]).inc();
    }

    /// Counts an automatic move by the planner's rule, and by its outcome: done or failed.
    pub fn count_balance_move(&self, rule: &str, outcome: &str) {
        self.balance_moves.with_label_values(&[rule, outcome]).inc();
    }

    /// Sets the gauge of moves that the planner wants and has not started.
    pub fn set_pending_moves_gauge(&self, moves: usize) {
        self.balance_pending_moves.set(gauge(moves));
    }

    /// Sets the gauges of unfit datanodes and of regions with stuck writes.
    pub fn set_write_health_gauges(&self, impaired: usize, on_probation: usize, stuck_regions: usize) {
        for (state, count) in [("impaired", impaired), ("probation", on_probation)] {
            self.nodes_unfit.with_label_values(&[state]).set(gauge(count));
        }
        self.regions_stuck.set(gauge(stuck_regions));
    }

    /// Sets the gauges for an autoscaler. `spare_nodes` is `None` if the regions do not fit now.
    pub fn set_capacity_gauges(&self, load: u64, highest_level: f64, spare_nodes: Option<usize>) {
        self.fleet_load.set(i64::try_from(load).unwrap_or(i64::MAX));
        self.fleet_highest_level.set(highest_level);
        self.fleet_spare_nodes.set(spare_nodes.map_or(-1, gauge));
    }

    /// Sets the gauges of followers by state.
    pub fn set_follower_gauges(&self, census: &Census) {
        let Census { wanted, warm, loading, failed, .. } = *census;
        for (state, count) in [("wanted", wanted), ("warm", warm), ("loading", loading), ("failed", failed)] {
            self.followers.with_label_values(&[state]).set(gauge(count));
        }
    }

    /// Records how long a migrating region had no writer, as observed by the leader.
    pub fn observe_write_pause(&self, duration: Duration) {
        self.migration_stopped.observe(duration.as_secs_f64());
    }

    /// Counts an instruction to a node by its kind and by whether it was sent.
    pub fn count_instruction(&self, kind: &str, outcome: &str) {
        self.instructions.with_label_values(&[kind, outcome]).inc();
    }

    /// Sets the gauges of datanode health and of regions that wait for failover.
    pub fn set_node_gauges(&self, nodes: NodeGauges) {
        let NodeGauges { alive, suspect, lost, missing, waiting, past_lease } = nodes;
        for (health, count) in [("alive", alive), ("suspect", suspect), ("lost", lost)] {
            self.nodes.with_label_values(&[health]).set(gauge(count));
        }
        self.nodes_missing.set(gauge(missing));
        self.regions_waiting.set(gauge(waiting));
        self.regions_past_lease.set(gauge(past_lease));
    }

    /// Sets the gauge of why automatic failover is on hold. `why` is one of [`FAILOVER_HOLD_REASONS`], or
    /// `None` if failover is running.
    pub fn set_failover_hold_gauge(&self, why: Option<&str>) {
        for reason in FAILOVER_HOLD_REASONS {
            self.failovers_held.with_label_values(&[reason]).set(i64::from(why == Some(reason)));
        }
    }

    /// Resets the gauges that only a leader maintains.
    pub fn reset_leader_gauges(&self) {
        self.count_procedures(0, 0);
        self.set_node_gauges(NodeGauges::default());
        self.set_failover_hold_gauge(None);
        self.set_pending_moves_gauge(0);
        self.set_write_health_gauges(0, 0, 0);
        self.set_capacity_gauges(0, 0.0, Some(0));
        self.set_follower_gauges(&Census::default());
        self.crash_loops.reset();
        self.follower_lag.set(0.0);
        self.regions.set(0);
    }
}

fn gauge(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
