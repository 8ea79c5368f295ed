//! The leader's work while the brake holds failovers.

use std::time::Duration;

use super::*;
use crate::context::view::FLEET_SCANS;

#[tokio::test(start_paused = true)]
async fn held_regions_do_not_add_scans_of_the_fleet() {
    let mut scans = Vec::new();
    for regions in [1, 500] {
        let store = Arc::new(MemoryStore::default());
        for id in 1..=20 {
            routes(&store, id, id * regions..(id + 1) * regions).await;
        }
        let _leading = lead(&store).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        FLEET_SCANS.set(0);
        tokio::time::sleep(Duration::from_secs(10)).await;
        scans.push(FLEET_SCANS.get());
    }
    assert!(scans[0] > 0 && scans[1] <= scans[0] + 2, "{scans:?}");
}
