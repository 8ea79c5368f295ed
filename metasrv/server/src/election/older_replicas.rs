//! Raises a condition for election candidates that are too old to support fencing or followers.
//!
//! A replica without fencing would lead by leases alone. It would admit datanodes whose storage accepts stale writers,
//! and would delay failovers until leases expire. `metactl fencing on` is rejected while such a replica
//! exists, but one can join later.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::metrics::Metrics;
use metasrv_control::ActiveLeader;
use metasrv_core::time::Clock;
use tokio::sync::watch;

use super::observer::ElectionView;

/// Interval between checks of the election queue for old replicas.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Raises `ReplicaTooOld` for each candidate without fencing support, while this replica leads and fencing is
/// on, and likewise `FollowersUnsupported` while followers are wanted. Never returns.
pub async fn watch(
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    leader: watch::Receiver<Option<Arc<ActiveLeader>>>,
    view: watch::Receiver<ElectionView>,
) {
    loop {
        let is_demanded = leader.borrow().as_ref().is_some_and(|leader| leader.fencing().is_required());
        let members = if is_demanded { view.borrow().members.clone() } else { Vec::new() };
        for older in members.iter().filter(|member| !member.knows_fencing) {
            let what = format!(
                "version {} does not support fencing mode; as leader, it would admit datanodes whose storage does not fence",
                older.version
            );
            metrics.found.raise(Kind::ReplicaTooOld, &older.name, &what, clock.now());
        }
        let has_exemptions =
            leader.borrow().as_ref().is_some_and(|it| !it.fencing().exempt_storages().is_empty());
        for older in members.iter().filter(|it| has_exemptions && it.knows_fencing && !it.knows_exemptions) {
            let what =
                format!("version {} cannot lead while a storage is exempt from fencing mode", older.version);
            metrics.found.raise(Kind::ReplicaTooOld, &older.name, &what, clock.now());
        }
        let wants_followers = leader.borrow().as_ref().is_some_and(|leader| leader.wants_followers());
        let members = if wants_followers { view.borrow().members.clone() } else { Vec::new() };
        for older in members.iter().filter(|member| !member.knows_followers) {
            let what = format!(
                "version {} does not support followers; while it leads, failovers are cold",
                older.version
            );
            metrics.found.raise(Kind::FollowersUnsupported, &older.name, &what, clock.now());
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
