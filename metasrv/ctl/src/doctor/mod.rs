//! `metactl doctor`: runs all health checks, and prints each fault with its effect and a remedy.
//!
//! A query that fails becomes a finding, and does not stop the other checks.

mod causes;
pub mod evidence;
mod fleet;
mod followers;
mod replicas;

use std::collections::BTreeSet;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::format::{self, format_count};
use metasrv_report::terminal;
use metasrv_report::text::cell;
use metasrv_report::verdict::CauseRow;
use serde::Serialize;

use crate::cli::Format;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print, render_list};
use crate::session::Session;
use evidence::Evidence;

/// The severity of a check's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckSeverity {
    /// No action is needed.
    Ok,
    /// The cluster works, but another fault would do more harm than it should.
    Warning,
    /// Part of the cluster does not work.
    Bad,
}

impl CheckSeverity {
    fn name(self) -> &'static str {
        match self {
            CheckSeverity::Ok => "ok",
            CheckSeverity::Warning => "warning",
            CheckSeverity::Bad => "BAD",
        }
    }
}

/// A finding that another check can explain, although other findings of the same check stand alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Symptom {
    /// A replica reports the condition `openings_fail`.
    OpeningsFail,
    /// A replica reports a condition about a datanode that cannot write, and a cause of the verdict has the
    /// same fault.
    CannotWrite,
    /// A replica is not ready because it knows no leader.
    NoLeader,
}

/// The result of one health check. The JSON field names are stable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct CheckOutcome {
    /// The stable name of the check.
    pub check: &'static str,
    /// The severity of the result.
    pub verdict: CheckSeverity,
    /// A description of what the check found.
    pub what: String,
    /// Advice on how to fix the problem. Null if no action is needed.
    pub remedy: Option<String>,
    /// The name of the check whose fault explains this result. Null for an independent finding.
    pub because_of: Option<&'static str>,
    /// The first command to run to fix the problem.
    pub command: Option<String>,
    /// The causes of the cluster's health verdict that belong to this check.
    pub causes: Vec<CauseRow>,
    #[serde(skip)]
    symptom: Option<Symptom>,
}

impl CheckOutcome {
    /// Creates the result of a check that passed.
    pub fn ok(check: &'static str, what: impl Into<String>) -> CheckOutcome {
        CheckOutcome {
            check,
            verdict: CheckSeverity::Ok,
            what: what.into(),
            remedy: None,
            because_of: None,
            command: None,
            causes: Vec::new(),
            symptom: None,
        }
    }

    /// Creates a warning. The first command in backticks in `remedy` becomes the suggested command.
    pub fn warning(check: &'static str, what: impl Into<String>, remedy: impl Into<String>) -> CheckOutcome {
        let remedy = remedy.into();
        let command =
            remedy.split('`').skip(1).step_by(2).find(|quoted| quoted.contains(' ')).map(str::to_owned);
        CheckOutcome {
            verdict: CheckSeverity::Warning,
            remedy: Some(remedy),
            command,
            ..CheckOutcome::ok(check, what)
        }
    }

    /// Creates the result of a check that found a fault.
    pub fn bad(check: &'static str, what: impl Into<String>, remedy: impl Into<String>) -> CheckOutcome {
        CheckOutcome { verdict: CheckSeverity::Bad, ..CheckOutcome::warning(check, what, remedy) }
    }
}

impl Row for CheckOutcome {
    const COLUMNS: &'static [Column<CheckOutcome>] = &[
        Column { title: "CHECK", visibility: Visibility::Always, cell: |row, _| row.check.to_owned() },
        Column {
            title: "VERDICT",
            visibility: Visibility::Always,
            cell: |row, _| row.verdict.name().to_owned(),
        },
        Column { title: "WHAT", visibility: Visibility::Always, cell: |row, _| cell(&row.what) },
        Column {
            title: "REMEDY",
            visibility: Visibility::Always,
            cell: |row, _| row.remedy.as_deref().map_or_else(|| "-".to_owned(), cell),
        },
    ];
}

/// Runs all checks and prints the results. Fails if a check finds a fault.
pub async fn run(session: &Session) -> Result<(), Failure> {
    let judgements = run_checks(&Evidence::collect(session).await?, wall_clock_ms());
    print(&match session.format {
        Format::Table => render_findings(&judgements),
        format => render_list(&judgements, format)?,
    })?;
    fail_on_faults(&judgements)
}

/// Evaluates all checks, and returns the results with the most severe first.
pub fn run_checks(evidence: &Evidence, now_ms: u64) -> Vec<CheckOutcome> {
    let mut judgements = replicas::check_replicas(evidence, now_ms);
    judgements.extend(fleet::check_fleet(evidence, now_ms));
    judgements.extend(followers::check_followers(evidence));
    causes::link_causes(&mut judgements, &evidence.survey);
    // Within one severity, root causes come first. The sort is stable, so ties keep the order of the checks.
    judgements.sort_by_key(|it| {
        (
            it.verdict != CheckSeverity::Bad,
            it.verdict == CheckSeverity::Ok,
            it.because_of.is_some(),
            it.causes.is_empty(),
        )
    });
    judgements
}

/// Returns the results of one severity that no other check explains.
fn independent_findings(
    judgements: &[CheckOutcome],
    verdict: CheckSeverity,
) -> impl Iterator<Item = &CheckOutcome> {
    judgements.iter().filter(move |it| it.verdict == verdict && it.because_of.is_none())
}

/// Renders each finding with its remedy and its consequences, wrapped to 80 columns.
fn render_findings(judgements: &[CheckOutcome]) -> String {
    let mut screen = String::new();
    let mut add = |title: &str, text: &str| {
        let title = format!("{title:<6}");
        let options = textwrap::Options::new(80).word_splitter(textwrap::WordSplitter::NoHyphenation);
        let text = textwrap::fill(&cell(text), options.initial_indent(&title).subsequent_indent("      "));
        screen.push_str(&(terminal::colourize(&text) + "\n"));
    };
    for (title, verdict) in [("BAD", CheckSeverity::Bad), ("WARN", CheckSeverity::Warning)] {
        for found in independent_findings(judgements, verdict) {
            match &found.command {
                Some(command) if !found.causes.is_empty() => {
                    add(title, &found.what);
                    add("", &format!("Type:  {command}"));
                }
                _ => {
                    add(title, &format!("{}: {}", found.check, found.what));
                    add("", found.remedy.as_deref().unwrap_or_default());
                }
            }
            let follow = judgements.iter().filter(|it| it.because_of == Some(found.check));
            // A cause has only a command, so add the advice of the conditions that it stands for.
            let repeated = follow.clone().filter(|it| it.symptom == Some(Symptom::CannotWrite));
            for remedy in repeated.filter_map(|it| it.remedy.as_deref()).collect::<BTreeSet<_>>() {
                add("", remedy);
            }
            let (region_findings, others): (Vec<&CheckOutcome>, Vec<&CheckOutcome>) =
                follow.partition(|it| it.check == "regions");
            for regions in region_findings {
                add("", &format!("Because of this: {}.", regions.what));
            }
            if !others.is_empty() {
                let checks: BTreeSet<&str> = others.iter().map(|it| it.check).collect();
                add("", &format!("Checks that follow from it: {}.", format::format_list(checks)));
            }
        }
    }
    let [faults, warnings] = [CheckSeverity::Bad, CheckSeverity::Warning]
        .map(|verdict| independent_findings(judgements, verdict).count());
    format!(
        "{screen}{}, {}. The other checks are ok (-o wide lists all).\n",
        format_count(faults, "fault"),
        format_count(warnings, "warning")
    )
}

fn fail_on_faults(judgements: &[CheckOutcome]) -> Result<(), Failure> {
    match independent_findings(judgements, CheckSeverity::Bad).count() {
        0 => Ok(()),
        bad => Err(Failure::new(
            Exit::Unhealthy,
            format!("{}; begin with the first", format_count(bad, "fault")),
        )
        .with_advice("docs/runbook.md has more. `metactl debug bundle` keeps the evidence.")),
    }
}

/// Joins up to five items with commas and counts the rest, as in `a, b, c, d, e and 7 more`.
fn join_truncated<T: std::fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    const MAX_LISTED: usize = 5;
    let all: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    match all.len().checked_sub(MAX_LISTED) {
        None | Some(0) => all.join(", "),
        Some(more) => {
            format!("{} and {more} more", all.iter().take(MAX_LISTED).cloned().collect::<Vec<_>>().join(", "))
        }
    }
}

#[cfg(test)]
mod tests;
