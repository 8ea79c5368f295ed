//! Which releases etcd's members are of, and what is wrong with them. The same answers say how full they are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::time::Clock;

use super::connection::EtcdConnection;
use super::connection::Members;
use crate::conditions::{Kind, LASTS};
use crate::metrics::Metrics;

/// Time between two looks: a condition that is still there is found again before it is over.
const LOOK: Duration = Duration::from_secs(LASTS.as_secs() / 3);

/// Major and minor version, and the first patch that has a fault no more.
type Fixes = [(u64, u64, u64); 3];

/// A read may be answered with what was true before etcd changed its leader, or stood still.
const STALE_READS: Fixes = [(3, 4, 42), (3, 5, 28), (3, 6, 9)];

/// A renewal may be confirmed of a lease that was revoked meanwhile.
const FALSE_RENEWALS: Fixes = [(3, 4, 38), (3, 5, 23), (3, 6, 5)];

/// Says as a condition which members are of a release whose faults leadership suffers from. A member that does not say what it is
/// counts as sound: with authentication some releases tell only root.
pub async fn watch(members: Members, clock: Arc<dyn Clock>, metrics: Arc<Metrics>) {
    let Ok(connection) = EtcdConnection::new(&members) else { return std::future::pending().await };
    loop {
        let mut old: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let statuses = connection.statuses().await;
        if let Some((_, fullest)) = statuses.iter().max_by_key(|(_, status)| status.db_size()) {
            metrics.etcd_size.set(fullest.db_size());
            metrics.etcd_quota.set(fullest.db_size_quota());
        }
        for (endpoint, status) in statuses {
            let version = status.version().to_owned();
            if faults(&version).is_some() {
                old.entry(version).or_default().push(endpoint);
            }
        }
        for (version, endpoints) in old {
            let what = format!("{} at {}", faults(&version).unwrap_or_default(), endpoints.join(", "));
            metrics.found.raise(Kind::EtcdVersion, &format!("etcd {version}"), &what, clock.now());
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// What this release does wrong.
fn faults(version: &str) -> Option<String> {
    let mut numbers = version.split(['.', '-', '+']).map(str::parse);
    let (Some(Ok(major)), Some(Ok(minor)), Some(Ok(patch))) =
        (numbers.next(), numbers.next(), numbers.next())
    else {
        return None;
    };
    let has = |fixes: &Fixes| {
        let fixed = fixes.iter().find(|fix| (fix.0, fix.1) == (major, minor));
        fixed.map_or((major, minor) < (3, 4), |fix| patch < fix.2)
    };
    let faults = [
        (has(&STALE_READS), "may answer a read with what is no longer true"),
        (has(&FALSE_RENEWALS), "may renew a lease that is gone"),
    ];
    let found: Vec<&str> = faults.iter().filter(|(has, _)| *has).map(|(_, what)| *what).collect();
    (!found.is_empty()).then(|| found.join(" and "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_releases_has_its_own_first_sound_one() {
        let both = "may answer a read with what is no longer true and may renew a lease that is gone";
        for (version, expected) in [
            ("3.3.27", Some(both)),
            ("3.4.23", Some(both)),
            ("3.4.41", Some("may answer a read with what is no longer true")),
            ("3.4.42", None),
            ("3.5.22", Some(both)),
            ("3.5.27", Some("may answer a read with what is no longer true")),
            ("3.5.28", None),
            ("3.5.30+dfsg", None),
            ("3.6.4", Some(both)),
            ("3.6.9", None),
            ("3.7.0-rc.0", None),
            ("4.0.0", None),
            ("", None),
            ("of an unknown version", None),
        ] {
            assert_eq!(faults(version).as_deref(), expected, "{version}");
        }
    }
}
