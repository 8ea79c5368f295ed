//! Periodic checks of the control loop that neither plan moves nor execute them.

pub mod applications;
pub mod capacity;
pub mod dropped_regions;
pub mod fencing;
pub mod fleet_health;
pub mod followers;
pub mod history;
pub mod impairment;
pub mod placement_audit;
pub mod ports;
pub mod quarantine;
pub mod recovery;
pub mod settings_upkeep;
pub mod take_overs;
pub mod udp_silence;

use metasrv_core::time::BootTime;

use crate::context::Context;

/// The state of all monitors. The controller ticks them in a fixed order.
pub struct Monitors {
    pub settings: settings_upkeep::SettingsUpkeep,
    pub fencing: fencing::StorageReleases,
    pub udp_silence: udp_silence::UdpSilence,
    pub ports: ports::PortProber,
    pub fleet_health: fleet_health::FleetMonitor,
    pub reachability: ports::ReachabilityProber,
    pub impairment: impairment::ImpairmentMonitor,
    pub applications: applications::ApplicationMonitor,
    pub quarantine: quarantine::QuarantineMonitor,
    pub capacity: capacity::CapacityMonitor,
    pub followers: followers::FollowerMonitor,
    pub recovery: recovery::RecoveryMonitor,
    pub take_overs: take_overs::TakeOverMonitor,
    pub placement_audit: placement_audit::PlacementAudit,
    pub history: history::HistoryWriter,
    pub dropped_regions: dropped_regions::DroppedRegionFencer,
}

impl Monitors {
    /// Creates the monitors of a term that starts at `now`.
    pub fn new(now: BootTime) -> Monitors {
        Monitors {
            settings: Default::default(),
            fencing: Default::default(),
            udp_silence: Default::default(),
            ports: Default::default(),
            fleet_health: Default::default(),
            reachability: Default::default(),
            impairment: Default::default(),
            applications: Default::default(),
            quarantine: Default::default(),
            capacity: Default::default(),
            followers: Default::default(),
            recovery: Default::default(),
            take_overs: Default::default(),
            placement_audit: Default::default(),
            dropped_regions: Default::default(),
            history: history::HistoryWriter::new(now),
        }
    }

    /// Applies the task results that other parts depend on. The other monitors read theirs when they tick.
    pub fn collect(&mut self, cx: &mut Context) {
        self.settings.collect(cx);
        self.ports.collect(cx);
    }
}
