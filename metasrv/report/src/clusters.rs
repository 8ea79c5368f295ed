//! Keeps the statuses of different installations and copies apart, so that no verdict mixes them.

use std::time::Duration;

use metasrv_core::cluster_choice::{Answer, Choice, Kinship, Memory, Sighting, choose};
use metasrv_core::identity::{Identity, InstallationPin};
use metasrv_proto::admin::GetStatusResponse;

/// The address and the identity of each replica, if the configured ones belong to several clusters.
pub type Disagreement = Vec<(String, Identity)>;

/// Returns the address of each replica that belongs to another cluster than the `configured` ones, with a description.
///
/// # Errors
/// The configured replicas that `pin` admits belong to several clusters.
pub fn find_strangers(
    statuses: &[(&str, &GetStatusResponse)],
    configured: &[String],
    pin: Option<InstallationPin>,
) -> Result<Vec<(String, String)>, Disagreement> {
    let is_listed = |addr: &str| configured.iter().any(|it| it == addr);
    let new = Memory { pin, ..Memory::default() };
    let (addrs, answers): (Vec<&str>, Vec<Answer<'_>>) = statuses
        .iter()
        .map(|(addr, status)| (*addr, answer(status)))
        .filter(|(addr, it)| is_listed(addr) && new.kinship(it) == Kinship::Own)
        .unzip();
    let identity = match choose(&new, &answers, configured.len(), false) {
        Choice::Join(identity) => identity,
        Choice::Stay => Identity::UNKNOWN,
        Choice::Refuse => {
            let each = addrs.into_iter().zip(&answers).map(|(addr, it)| (addr.to_owned(), it.identity));
            return Err(each.filter(|(_, identity)| identity.is_known()).collect());
        }
    };
    let expected =
        pin.filter(|_| !identity.is_known()).map_or_else(|| identity.to_string(), |pin| pin.to_string());
    let describe = |(addr, status): &(&str, &GetStatusResponse)| {
        let answer = answer(status);
        let what = match (Memory { identity, ..new }).kinship(&answer) {
            Kinship::Own => return None,
            Kinship::Copy => "a copy of the installation",
            Kinship::Foreign => "another installation",
        };
        Some(((*addr).to_owned(), format!("{addr}: belongs to {what} ({}, not {expected})", answer.identity)))
    };
    Ok(statuses.iter().filter_map(describe).collect())
}

fn answer(status: &GetStatusResponse) -> Answer<'_> {
    let leader = Sighting {
        addr: &status.leader_addr,
        term: status.term,
        age: Duration::from_millis(status.term_age_ms),
    };
    Answer {
        identity: Identity::new(status.installation, status.lineage),
        is_configured: true,
        leader: (status.term_age_ms > 0).then_some(leader),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_replicas_must_agree_unless_a_pin_tells_them_apart() {
        let status =
            |installation| GetStatusResponse { installation, lineage: 5, ..GetStatusResponse::default() };
        let (own, foreign) = (status(1), status(2));
        let strangers = |configured: &[&str], pin: &str| {
            let configured: Vec<String> = configured.iter().map(|addr| (*addr).to_owned()).collect();
            let found = find_strangers(&[("a", &own), ("b", &foreign)], &configured, pin.parse().ok());
            found
                .map(|found| found.into_iter().map(|(addr, _)| addr).collect::<String>())
                .map_err(|all| all.len())
        };
        assert_eq!(strangers(&["a", "b"], ""), Err(2));
        assert_eq!(strangers(&["a"], ""), Ok("b".to_owned()));
        assert_eq!(strangers(&["a", "b"], "0000000000000002"), Ok("a".to_owned()));
    }
}
