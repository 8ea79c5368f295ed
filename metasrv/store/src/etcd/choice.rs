//! Decides which etcd cluster a process uses when its endpoints belong to several. No I/O here.
//!
//! The order of the endpoints never matters, so processes that get the same answers choose the same cluster.
//!
//! | the endpoints that answer | choice |
//! | --- | --- |
//! | belong to one cluster, and none was chosen yet | that cluster |
//! | belong to several, and none was chosen yet | the only one that has had regions, else the only one with an installation, else none |
//! | include the chosen cluster | it stays, unless it never had a region and exactly one other has had some |
//! | do not include the chosen cluster | it stays, unless most of its endpoints report the same new id: etcd was rebuilt |

use std::collections::BTreeMap;

/// The metadata that a cluster holds under the prefix. A later variant is a stronger claim to be the right cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ClusterContent {
    /// The cluster denies this process access.
    Denied,
    /// The cluster holds no metasrv installation.
    Empty,
    /// The cluster holds an installation that never had a region.
    Unused,
    /// The cluster holds an installation that has had regions.
    Used,
}

/// An endpoint's response to a probe: the id of its etcd cluster, and the metadata found there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ProbeAnswer {
    pub(super) cluster: u64,
    pub(super) content: ClusterContent,
}

/// The chosen etcd cluster, and the cluster that each endpoint last reported.
#[derive(Default, Debug)]
pub(super) struct ClusterChoice {
    /// The chosen cluster, with the strongest content ever seen in it. This keeps a wiped cluster from losing
    /// to another installation's cluster.
    chosen: Option<ProbeAnswer>,
    /// The cluster id that each endpoint reported last, by the endpoint's index.
    last_seen: BTreeMap<usize, u64>,
}

impl ClusterChoice {
    /// Returns the id of the chosen etcd cluster.
    pub(super) fn cluster(&self) -> Option<u64> {
        self.chosen.map(|chosen| chosen.cluster)
    }

    /// Returns whether the endpoint last reported a different cluster than the chosen one.
    pub(super) fn is_foreign(&self, endpoint: usize) -> bool {
        self.last_seen.get(&endpoint).zip(self.cluster()).is_some_and(|(seen, chosen)| *seen != chosen)
    }

    /// Records that a connection to the endpoint reached the chosen cluster.
    pub(super) fn confirm(&mut self, endpoint: usize) {
        self.last_seen.extend(self.cluster().map(|cluster| (endpoint, cluster)));
    }

    /// Updates the choice from one round of probes. Endpoints that did not answer are absent.
    pub(super) fn update(&mut self, answers: &BTreeMap<usize, ProbeAnswer>) {
        let mut clusters: BTreeMap<u64, ClusterContent> = BTreeMap::new();
        for ProbeAnswer { cluster, content } in answers.values() {
            let strongest = clusters.entry(*cluster).or_insert(*content);
            *strongest = (*strongest).max(*content);
        }
        let best = strongest(&clusters);
        let next = match self.chosen {
            None => best,
            Some(chosen) => match clusters.get(&chosen.cluster).map(|now| chosen.content.max(*now)) {
                Some(content) => best
                    .filter(|best| best.content == ClusterContent::Used && content < ClusterContent::Used)
                    .or(Some(ProbeAnswer { content, ..chosen })),
                None => Some(self.find_rebuilt(chosen, answers).unwrap_or(chosen)),
            },
        };
        if next.map(|next| next.cluster) != self.cluster() {
            // An endpoint that is silent now may come back as a member of the new cluster.
            self.last_seen.clear();
        }
        self.chosen = next;
        let is_silent = self.cluster().is_some_and(|chosen| !clusters.contains_key(&chosen));
        for (endpoint, answer) in answers {
            // While the chosen cluster is silent, its endpoints keep their vote in `find_rebuilt`, because
            // they may return one by one.
            if !(is_silent && self.is_own(*endpoint)) {
                self.last_seen.insert(*endpoint, answer.cluster);
            }
        }
    }

    fn is_own(&self, endpoint: usize) -> bool {
        self.last_seen.get(&endpoint).is_some_and(|seen| Some(*seen) == self.cluster())
    }

    /// Detects a rebuilt etcd: returns the cluster that more than half of the chosen cluster's endpoints now
    /// report.
    fn find_rebuilt(
        &self,
        chosen: ProbeAnswer,
        answers: &BTreeMap<usize, ProbeAnswer>,
    ) -> Option<ProbeAnswer> {
        let own: Vec<usize> = self.last_seen.keys().copied().filter(|at| self.is_own(*at)).collect();
        let now: Vec<&ProbeAnswer> = own.iter().filter_map(|endpoint| answers.get(endpoint)).collect();
        let votes = |cluster: u64| now.iter().filter(|answer| answer.cluster == cluster).count();
        let new = now.iter().find(|answer| votes(answer.cluster) > own.len() / 2)?;
        Some(ProbeAnswer { cluster: new.cluster, content: new.content.max(chosen.content) })
    }
}

/// Returns the cluster with the strongest claim to hold the installation. Returns `None` on a tie, or if a
/// cluster that denies access could be stronger.
fn strongest(clusters: &BTreeMap<u64, ClusterContent>) -> Option<ProbeAnswer> {
    let content = *clusters.values().max()?;
    let is_rival = |other: ClusterContent| {
        other == content || (other == ClusterContent::Denied && content < ClusterContent::Used)
    };
    let mut best = clusters.iter().filter(|(_, other)| is_rival(**other));
    match (best.next(), best.next()) {
        (Some((cluster, _)), None) => Some(ProbeAnswer { cluster: *cluster, content }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::ClusterContent::{Denied, Empty, Unused, Used};
    use super::*;

    /// Applies one round of probe results, in which `None` is a silent endpoint. Returns the chosen cluster.
    fn round(choice: &mut ClusterChoice, answers: &[Option<(u64, ClusterContent)>]) -> Option<u64> {
        let answers = answers.iter().enumerate().filter_map(|(endpoint, answer)| {
            answer.map(|(cluster, content)| (endpoint, ProbeAnswer { cluster, content }))
        });
        choice.update(&answers.collect());
        choice.cluster()
    }

    #[test]
    fn the_first_choice_follows_the_content_and_not_the_order() {
        for (one, other, expected) in [
            (Used, Empty, Some(1)),
            (Used, Unused, Some(1)),
            (Unused, Empty, Some(1)),
            (Used, Denied, Some(1)),
            (Empty, Denied, None),
            (Empty, Empty, None),
            (Unused, Unused, None),
            (Used, Used, None),
        ] {
            let (one, other) = (Some((1, one)), Some((2, other)));
            for answers in [[one, other, None], [other, one, None], [other, other, one]] {
                assert_eq!(round(&mut ClusterChoice::default(), &answers), expected, "{answers:?}");
            }
        }
        assert_eq!(round(&mut ClusterChoice::default(), &[None, None]), None);
        assert_eq!(round(&mut ClusterChoice::default(), &[None, Some((2, Empty))]), Some(2));
    }

    #[test]
    fn a_cluster_with_regions_stays_chosen_while_it_is_silent_or_emptied() {
        let mut choice = ClusterChoice::default();
        round(&mut choice, &[Some((1, Used)), None]);
        for own in [None, Some((1, Used)), Some((1, Empty)), None] {
            assert_eq!(round(&mut choice, &[own, Some((2, Used))]), Some(1), "{own:?}");
            assert!(choice.is_foreign(1) && !choice.is_foreign(0));
        }
    }

    #[test]
    fn a_cluster_without_regions_yields_when_the_right_one_returns() {
        let mut choice = ClusterChoice::default();
        assert_eq!(round(&mut choice, &[None, Some((2, Empty))]), Some(2));
        assert_eq!(round(&mut choice, &[Some((1, Used)), Some((2, Unused))]), Some(1));
        assert!(choice.is_foreign(1));
    }

    #[test]
    fn a_rebuilt_cluster_is_adopted_once_most_endpoints_report_it() {
        let (old, new) = (Some((1, Used)), Some((2, Empty)));
        let mut choice = ClusterChoice::default();
        round(&mut choice, &[old, old, old]);
        assert_eq!(round(&mut choice, &[new, None, None]), Some(1), "one member may be misconfigured");
        assert_eq!(round(&mut choice, &[new, new, old]), Some(1), "the old cluster still answers");
        round(&mut choice, &[old, old, old]);
        round(&mut choice, &[new, None, None]);
        assert_eq!(round(&mut choice, &[new, new, None]), Some(2));
        assert!(!choice.is_foreign(2), "the third member may be rebuilt too");
    }

    #[test]
    fn members_that_are_rebuilt_one_after_another_are_adopted_after_the_last() {
        let (old, new) = (Some((1, Used)), Some((2, Empty)));
        let mut choice = ClusterChoice::default();
        for answers in [[old, old, old], [new, old, old], [new, new, old], [new, new, None]] {
            assert_eq!(round(&mut choice, &answers), Some(1), "{answers:?}");
        }
        assert_eq!(round(&mut choice, &[new, new, new]), Some(2));
    }
}
