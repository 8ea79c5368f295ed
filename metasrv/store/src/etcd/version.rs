//! Warns about etcd releases with known bugs.

use std::collections::BTreeMap;

use etcd_client::StatusResponse;
use metasrv_base::conditions::{Conditions, Kind};
use metasrv_core::time::BootTime;

/// For each etcd release line, the first version (major, minor, patch) in which a bug is fixed.
type FixedVersions = [(u64, u64, u64); 3];

/// First etcd versions that no longer return stale reads after a leader change or a pause of the process.
const STALE_READS: FixedVersions = [(3, 4, 42), (3, 5, 28), (3, 6, 9)];

/// First etcd versions that no longer confirm the renewal of a lease that was revoked concurrently.
const FALSE_RENEWALS: FixedVersions = [(3, 4, 38), (3, 5, 23), (3, 6, 5)];

/// Raises a condition for etcd members whose release has known bugs. Safety does not depend on their absence.
///
/// A member that does not report its version is assumed to be fine. With authentication enabled, some
/// releases report it only to root.
pub(super) fn check(statuses: &[(String, StatusResponse)], found: &Conditions, now: BootTime) {
    let mut endpoints: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (endpoint, status) in statuses {
        endpoints.entry(status.version()).or_default().push(endpoint);
    }
    for (version, endpoints) in endpoints {
        let Some(bugs) = known_bugs(version) else { continue };
        let what = format!("the version at {} has known bugs: {bugs}", endpoints.join(", "));
        found.raise(Kind::EtcdVersion, &format!("etcd {version}"), &what, now);
    }
}

/// Describes the known bugs of an etcd version. Returns `None` if there are none, or the version cannot be
/// parsed.
pub fn known_bugs(version: &str) -> Option<String> {
    let mut numbers = version.split(['.', '-', '+']).map(str::parse);
    let (Some(Ok(major)), Some(Ok(minor)), Some(Ok(patch))) =
        (numbers.next(), numbers.next(), numbers.next())
    else {
        return None;
    };
    let has = |fixes: &FixedVersions| {
        let fixed = fixes.iter().find(|fix| (fix.0, fix.1) == (major, minor));
        fixed.map_or((major, minor) < (3, 4), |fix| patch < fix.2)
    };
    let faults = [(has(&STALE_READS), "stale reads"), (has(&FALSE_RENEWALS), "renewal of revoked leases")];
    let found: Vec<&str> = faults.iter().filter(|(has, _)| *has).map(|(_, what)| *what).collect();
    (!found.is_empty()).then(|| found.join(", and "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_releases_has_its_own_first_sound_one() {
        let both = "stale reads, and renewal of revoked leases";
        for (version, expected) in [
            ("3.3.27", Some(both)),
            ("3.4.23", Some(both)),
            ("3.4.41", Some("stale reads")),
            ("3.4.42", None),
            ("3.5.22", Some(both)),
            ("3.5.27", Some("stale reads")),
            ("3.5.28", None),
            ("3.5.30+dfsg", None),
            ("3.6.4", Some(both)),
            ("3.6.9", None),
            ("3.7.0-rc.0", None),
            ("4.0.0", None),
            ("", None),
            ("of an unknown version", None),
        ] {
            assert_eq!(known_bugs(version).as_deref(), expected, "{version}");
        }
    }
}
