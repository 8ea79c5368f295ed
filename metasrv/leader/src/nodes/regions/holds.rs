//! Withholds the regions of a [held](metasrv_core::dropped) keyspace, whatever else withholds or releases them meanwhile.

use metasrv_core::grant::Reported;
use metasrv_core::id::RegionId;

use super::Regions;

impl Regions {
    /// Returns whether the region waits for the holders of a dropped keyspace.
    pub fn awaits_drop(&self, region: RegionId) -> bool {
        self.held.contains_key(&region)
    }

    /// Withholds a region until [`Regions::end_holds`].
    pub(in crate::nodes) fn hold(&mut self, region: RegionId) {
        self.held.entry(region).or_insert(self.routes.is_withheld(&region));
        self.routes.withhold(region);
    }

    /// Ends the holds of a keyspace's regions. Returns those that may be opened now.
    pub(in crate::nodes) fn end_holds(&mut self, keyspace: u64) -> Vec<Reported> {
        let of_keyspace = |region: &RegionId| {
            let route = self.routes.get(region)?;
            (route.range()?.keyspace_id() == keyspace)
                .then_some(Reported { region: *region, epoch: route.epoch })
        };
        let mut released: Vec<Reported> = self.held.keys().filter_map(of_keyspace).collect();
        released.retain(|it| self.held.remove(&it.region) == Some(false));
        for it in &released {
            self.routes.release(&it.region);
            self.openings.reset();
        }
        released
    }

    /// Withholds or releases a region. For a held region, the change takes effect when the hold ends.
    pub(super) fn set_withheld(&mut self, region: RegionId, is_withheld: bool) {
        if self.awaits_drop(region) {
            self.held.insert(region, is_withheld);
        } else if is_withheld {
            self.routes.withhold(region);
        } else {
            self.routes.release(&region);
        }
    }
}
