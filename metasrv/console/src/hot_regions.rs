//! Fetches the busiest regions with their hottest keys.

use metasrv_proto::admin::{HotRegion, ListHotRegionsRequest};

use super::view::View;
use super::watcher::with_timeout;

/// Number of regions that are fetched, as in `metactl node show`.
const HOT_REGION_COUNT: u32 = 5;

/// Returns the busiest regions that match a filter, or `None` if no leader reports them.
pub async fn list(view: &View, filter: ListHotRegionsRequest) -> Option<Vec<HotRegion>> {
    let mut leader = view.leader().ok()?.overview();
    let request = ListHotRegionsRequest { limit: HOT_REGION_COUNT, ..filter };
    Some(with_timeout(leader.list_hot_regions(request)).await.ok()?.into_inner().regions)
}
