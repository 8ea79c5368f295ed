//! The rules whose removal the interruption test must detect. `make mutations` tries each.

use metasrv_core::guard::Rule;

/// A removal of rules, and the cases that must detect it.
#[derive(Clone, Copy, Debug)]
pub struct Mutation {
    /// The rules that are removed together. Two rules are listed where either alone prevents the failure.
    pub without: &'static [Rule],
    /// A pattern of case names. One of these cases must fail.
    pub cases: &'static str,
    /// The beginning of the failure's description.
    pub failure: &'static str,
}

impl Mutation {
    /// The value for `METASRV_WITHOUT`.
    pub fn name(&self) -> String {
        self.without.iter().map(|rule| rule.name()).collect::<Vec<_>>().join(",")
    }
}

const fn mutation(without: &'static [Rule], cases: &'static str, failure: &'static str) -> Mutation {
    Mutation { without, cases, failure }
}

/// Every mutation.
pub const ALL: &[Mutation] = &[
    mutation(&[Rule::FailedOpenCloses], "split/failover/on", "region left open"),
    mutation(&[Rule::FailedOpenCloses, Rule::WriterChecksEpoch], "split/failover/on", "wrong value"),
    mutation(&[Rule::MarkNamesEpoch], "merge/restore/on", "wrong value"),
    mutation(&[Rule::TakerFencesEndedRegion], "merge/death/on", "no writer"),
    mutation(&[Rule::DropFencesSource], "merge/early-drop/on", "put after a drop"),
    mutation(&[Rule::RestoreAdoptsRanges], "split/restore/on", "wrong value"),
    mutation(
        &[Rule::RestoreAdoptsRanges, Rule::RestoreFencesRegions],
        "split/idle-restore/on",
        "wrong value",
    ),
    mutation(&[Rule::TakeOverNeedsLease], "split/restore/on", "deposed writer"),
];
