//! Every cause of an outage, the advice that `metactl status` gives for it, and the recovery that follows.
//!
//! Each case produces a fault with real processes, and reads the last lines of `metactl status` on a terminal of
//! 80 by 24. It then runs the offered command as printed, or follows the advice, and waits for recovery.

mod datanodes;
mod explanations;
mod holds;
mod screen;
mod storage;
mod store;

use metasrv_core::health_verdict::CauseCode;

/// Declares one test for each cause code, and the list of the codes that have one.
macro_rules! cases {
    ($($code:ident => $module:ident::$case:ident,)*) => {
        const COVERED: &[CauseCode] = &[$(CauseCode::$code),*];
        $(
            #[tokio::test(flavor = "multi_thread")]
            async fn $case() {
                $module::$case(CauseCode::$code).await;
            }
        )*
    };
}

cases! {
    EtcdSilent => store::etcd_is_started_again,
    EtcdFull => store::space_in_etcd_is_reclaimed,
    NodeLost => datanodes::a_lost_datanode_needs_no_action,
    NodeStopped => datanodes::a_stopped_datanode_is_started_again,
    OpenFailed => storage::the_error_of_an_open_is_fixed,
    WritesStuck => storage::a_datanode_with_stuck_writes_is_killed,
    NodeImpaired => storage::regions_leave_an_impaired_datanode,
    PortUnreachable => datanodes::an_unreachable_port_is_opened_again,
    StorageDown => storage::regions_move_to_the_datanode_that_reaches_the_storage,
    EvacuationHeld => datanodes::a_held_evacuation_is_overridden,
    RestorePending => store::a_storage_is_made_readable_after_a_restore,
    RestoreHeld => store::held_keys_are_confirmed,
    RestartPlanned => holds::a_restart_is_cancelled,
    FailoverPaused => holds::paused_failovers_are_resumed,
    Maintenance => holds::maintenance_and_every_other_obstacle_end_with_one_command,
    TooManySilent => holds::the_brake_is_overridden,
    NoTarget => datanodes::the_zones_of_keyspaces_are_lifted,
    RequestsFail => storage::a_datanode_whose_requests_time_out_is_killed,
    Quarantined => storage::a_repaired_region_is_retried,
    NotRecovered => holds::an_outage_outlasts_its_leader,
    LeaderOverloaded => holds::an_overload_ends,
    UnrecordedLeases => holds::unrecorded_leases_expire,
    DropPending => holds::the_holder_of_a_dropped_keyspace_stops,
}

#[test]
fn every_cause_code_has_a_case() {
    assert_eq!(COVERED, CauseCode::ALL);
}
