//! `metactl doctor`: runs all health checks, and prints each fault with its effect, and the cure of the root cause.
//!
//! A query that fails becomes a finding, and does not stop the other checks.

mod causes;
mod certificates;
pub mod evidence;
mod fencing;
mod fleet;
mod followers;
mod replicas;
mod resilience;
mod screen;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::fault_table::Situation;
use metasrv_base::format::format_count;
use metasrv_report::advice::screen_width;
use metasrv_report::cure::Cure;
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

/// The result of one health check. The JSON field names are stable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct CheckOutcome {
    /// The stable name of the check: `etcd`, `conditions`, `replicas`, `leader`, `standby`, `versions`,
    /// `ready`, `mirrors`, `space`, `certificates`, `backlog`, `clocks`, `configuration`, `log`, `regions`,
    /// `nodes`, `fencing`, `port_probe`, `failovers`, `waiting`, `procedures`, `stored`, `etcd_members`,
    /// `snapshot`, `backup` (for each bucket), `room` (for each storage), or `followers` (only if followers are
    /// configured). A name can occur several times.
    pub check: &'static str,
    /// `ok`, `warning` (the cluster works, but is more vulnerable to the next fault) or `bad` (part of the
    /// cluster does not work).
    pub verdict: CheckSeverity,
    /// A description of what the check found.
    pub what: String,
    /// Advice on how to fix the problem. Null if no action is needed.
    pub remedy: Option<String>,
    /// Name of the check that found the root cause of this problem. Null unless another check found the root
    /// cause.
    pub because_of: Option<&'static str>,
    /// A command that fixes the problem, and that you can run as printed. Null if there is no such command.
    pub command: Option<String>,
    /// The reasons why regions have no writer. Only the reasons that relate to this check are listed.
    pub causes: Vec<CauseRow>,
    /// The name by which results are grouped and linked to root causes: the name of a condition, `ready/` with
    /// the name of a readiness check, `prefix`, or otherwise the name of the check.
    #[serde(skip)]
    topic: String,
    /// The topic of the result that explains this one.
    #[serde(skip)]
    root_topic: Option<String>,
    /// The affected object and its problem, for results that can occur for many objects.
    #[serde(skip)]
    detail: Option<(String, String)>,
    #[serde(skip)]
    cure: Option<Cure>,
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
            topic: check.to_owned(),
            root_topic: None,
            detail: None,
            cure: None,
        }
    }

    /// Creates a warning whose remedy has no command.
    pub fn warning(check: &'static str, what: impl Into<String>, remedy: impl Into<String>) -> CheckOutcome {
        let mut warning = CheckOutcome { verdict: CheckSeverity::Warning, ..CheckOutcome::ok(check, what) };
        warning.set_cure(Cure::manual(remedy));
        warning
    }

    /// Creates the result of a check that found a fault.
    pub fn bad(check: &'static str, what: impl Into<String>, remedy: impl Into<String>) -> CheckOutcome {
        CheckOutcome { verdict: CheckSeverity::Bad, ..CheckOutcome::warning(check, what, remedy) }
    }

    /// Creates a finding with the remedy that the fault table has for `situation`.
    fn of_situation(
        (check, verdict): (&'static str, CheckSeverity),
        what: impl Into<String>,
        situation: Situation,
        words: &[(&str, &str)],
    ) -> CheckOutcome {
        CheckOutcome { verdict, ..CheckOutcome::bad(check, what, situation.advice(words)) }
            .with_command(situation.command(words))
    }

    /// Adds the command that carries out the remedy, if there is one.
    fn with_command(mut self, command: impl Into<Option<String>>) -> CheckOutcome {
        if let Some(mut cure) = self.cure.take() {
            cure.command = command.into();
            self.set_cure(cure);
        }
        self
    }

    /// Returns the name by which people know this result: that of its condition, or else of its check.
    fn name(&self) -> &str {
        if self.check == "conditions" { self.topic.as_str() } else { self.check }
    }

    fn set_cure(&mut self, cure: Cure) {
        let command = cure.command.as_ref().map(|command| format!(" Run `{command}`."));
        self.remedy = Some(format!("{}{}", cure.advice, command.unwrap_or_default()));
        self.command.clone_from(&cure.command);
        self.cure = Some(cure);
    }

    /// Marks this result as a consequence of the result with this check and topic.
    fn follow_from(&mut self, check: &'static str, topic: &str) {
        (self.because_of, self.root_topic) = (Some(check), Some(topic.to_owned()));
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
        Column { title: "FINDING", visibility: Visibility::Always, cell: |row, _| cell(&row.what) },
        Column {
            title: "REMEDY",
            visibility: Visibility::Always,
            cell: |row, _| row.remedy.as_deref().map_or_else(|| "-".to_owned(), cell),
        },
    ];
}

/// Runs all checks and prints the results. Fails if a check finds a fault.
pub async fn run(session: &Session) -> Result<(), Failure> {
    let outcomes = run_checks(&Evidence::collect(session).await?, wall_clock_ms());
    let text = match session.format {
        Format::Table => screen::render(&outcomes, screen_width()),
        Format::Wide => {
            render_list(&outcomes, Format::Wide)? + &screen::render_cure(&outcomes, false, screen_width())
        }
        format => return print(&render_list(&outcomes, format)?).and(fail_on_faults(&outcomes)),
    };
    print(&text)?;
    // An error message would push the cure off the end of the screen.
    fail_on_faults(&outcomes).map_err(|failure| Failure::silent(failure.exit))
}

/// Evaluates all checks, and returns the results with the most severe first.
pub fn run_checks(evidence: &Evidence, now_ms: u64) -> Vec<CheckOutcome> {
    let mut outcomes = replicas::check_replicas(evidence, now_ms);
    outcomes.push(certificates::check_certificates(evidence, now_ms));
    outcomes.extend(fleet::check_fleet(evidence, now_ms));
    outcomes.extend(resilience::check_resilience(evidence, now_ms));
    outcomes.extend(followers::check_followers(evidence));
    outcomes.extend(fencing::check_fencing(evidence));
    outcomes.extend(fencing::check_port_probes(evidence));
    causes::link_causes(&mut outcomes, &evidence.survey);
    // Within one severity, root causes come first. The sort is stable, so ties keep the order of the checks.
    outcomes.sort_by_key(|it| {
        (
            it.verdict != CheckSeverity::Bad,
            it.verdict == CheckSeverity::Ok,
            it.because_of.is_some(),
            causes::rank(it),
        )
    });
    outcomes
}

fn fail_on_faults(outcomes: &[CheckOutcome]) -> Result<(), Failure> {
    let faults = screen::findings(outcomes, CheckSeverity::Bad);
    let Some(root) = faults.first() else { return Ok(()) };
    let what = format!("{}; root cause: {}", format_count(faults.len(), "fault"), cell(&root.describe()));
    Err(Failure::new(Exit::Unhealthy, what))
}

#[cfg(test)]
mod tests;
