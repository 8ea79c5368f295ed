//! The rules whose removal the interruption test must detect. `make mutations` tries each.

use metasrv_core::guard::Rule;

/// A removal of rules, and the cases that must detect it.
#[derive(Clone, Copy, Debug)]
pub struct Mutation {
    /// The names of the rules that are removed together. Several are listed where each alone prevents the failure.
    pub without: &'static [&'static str],
    /// A pattern of case names. One of these cases must fail.
    pub cases: &'static str,
    /// The beginning of the failure's description.
    pub failure: &'static str,
}

impl Mutation {
    /// The value for `METASRV_WITHOUT`.
    pub fn name(&self) -> String {
        self.without.join(",")
    }
}

const fn mutation(without: &'static [&'static str], cases: &'static str, failure: &'static str) -> Mutation {
    Mutation { without, cases, failure }
}

/// Every mutation.
pub const ALL: &[Mutation] = &[
    mutation(&[Rule::FailedOpenCloses.name()], "split/failover/on", "region left open"),
    mutation(
        &[Rule::FailedOpenCloses.name(), Rule::WriterChecksEpoch.name(), Rule::OpenChecksServed.name()],
        "split/failover/on",
        "wrong value",
    ),
    mutation(&[Rule::MarkNamesEpoch.name()], "merge/restore/on", "wrong value"),
    mutation(&[Rule::TakerFencesEndedRegion.name()], "merge/death/on", "no writer"),
    mutation(&[Rule::DropFencesSource.name()], "merge/early-drop/on", "put after a drop"),
    mutation(&[Rule::RestoreAdoptsRanges.name()], "split/restore/on", "wrong value"),
    mutation(
        &[Rule::RestoreAdoptsRanges.name(), Rule::RestoreFencesRegions.name()],
        "split/idle-restore/on",
        "wrong value",
    ),
    mutation(&[Rule::TakeOverNeedsLease.name()], "split/restore/on", "deposed writer"),
];
