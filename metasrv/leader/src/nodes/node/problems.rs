//! Counts and describes the problems with a datanode's writes.

use metasrv_base::format::format_count;
use metasrv_core::id::RegionId;

use super::Node;

impl Node {
    /// Returns the number of this datanode's regions whose writes are stuck.
    pub fn stuck_regions(&self) -> usize {
        self.health.stuck().count_on(&self.regions)
    }

    /// Returns the number of this datanode's regions whose requests fail.
    pub fn failing_regions(&self) -> usize {
        self.health.failing().count_on(&self.regions)
    }

    /// Returns the listed regions with stuck writes, and then the other listed ones whose requests fail.
    pub fn listed_troubled_regions(&self) -> impl Iterator<Item = RegionId> + '_ {
        let (stuck, failing) = (self.health.stuck(), self.health.failing());
        stuck
            .listed_on(&self.regions)
            .chain(failing.listed_on(&self.regions).filter(|region| !stuck.contains(*region)))
    }

    /// Returns the number of regions that may not be writable although the datanode sends heartbeats.
    pub fn regions_in_doubt(&self) -> usize {
        let (vitals, stuck, failing) = (self.health.vitals(), self.health.stuck(), self.health.failing());
        let troubled =
            self.listed_troubled_regions().count().saturating_add(stuck.unlisted.max(failing.unlisted));
        if vitals.fault().is_some() { self.regions.len() } else { troubled.min(self.regions.len()) }
    }

    /// Returns whether this region is known to be among [`Node::regions_in_doubt`].
    pub fn is_in_doubt(&self, region: RegionId) -> bool {
        let health = &self.health;
        health.vitals().fault().is_some()
            || health.stuck().contains(region)
            || health.failing().contains(region)
    }

    /// Describes the latest failed probe of the datanode's port.
    pub fn describe_port_failure(&self) -> String {
        match self.health.certificate_error() {
            "" => format!("the leader cannot connect to {}", self.labels.addr()),
            error => format!("the leader rejects the certificate at {}: {error}", self.labels.addr()),
        }
    }

    /// Describes the datanode's failed storage checks, troubled regions and unreachable port. Empty if it has none.
    pub fn describe_problems(&self) -> String {
        let health = &self.health;
        let checks = health.vitals().checks().filter(|run| run.failed);
        let calls = health.vitals().calls().filter(|calls| calls.run.failed);
        let regions = |count: usize| (count > 0).then(|| format_count(count, "region"));
        let problems = [
            checks.map(|_| format!("storage checks fail: {}", health.check_error())),
            calls.map(|_| format!("the application's calls fail: {}", health.check_error())),
            regions(self.stuck_regions()).map(|regions| format!("writes to {regions} are stuck")),
            regions(self.failing_regions())
                .filter(|_| checks.is_none() && calls.is_none())
                .map(|regions| format!("requests to {regions} fail: {}", health.request_error())),
            health.is_port_unreachable().then(|| self.describe_port_failure()),
        ];
        problems.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}
