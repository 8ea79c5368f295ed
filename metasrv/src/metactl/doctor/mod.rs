//! `metactl doctor`: everything that is wrong, why it matters, and what to type.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the command, and what it prints |
//! | `evidence.rs` | what is asked, of whom |
//! | `replicas.rs` | what is judged of replicas, and of their etcd |
//! | `fleet.rs` | what is judged of datanodes, regions, and what is at work |
//! | `causes.rs` | which findings follow from others |
//!
//! What cannot be asked is a finding, and keeps nothing else from being judged.

mod causes;
pub mod evidence;
mod fleet;
mod replicas;

use metasrv::clock::wall_clock_ms;
use serde::Serialize;

use crate::cli::Format;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Shown, listed, print};
use crate::session::Session;
use crate::terminal;
use crate::text::cell;
use crate::verdict::CauseRow;
use evidence::Evidence;
use metasrv::words::{self, counted};

/// How something is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Nobody need do anything.
    Ok,
    /// It works, and the next thing that goes wrong will cost more than it should.
    Warning,
    /// Something does not work.
    Bad,
}

impl Verdict {
    fn name(self) -> &'static str {
        match self {
            Verdict::Ok => "ok",
            Verdict::Warning => "warning",
            Verdict::Bad => "BAD",
        }
    }
}

/// What was looked at, and what was found. The names of its fields are a contract.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Judgement {
    /// A stable name.
    pub check: &'static str,
    /// How it is.
    pub verdict: Verdict,
    /// What was found.
    pub what: String,
    /// What to do about it. Null: nothing.
    pub remedy: Option<String>,
    /// The check that explains this one. Null: it is a finding of its own.
    pub because_of: Option<&'static str>,
    /// What to type first.
    pub command: Option<String>,
    /// Those of the verdict that belong to this check.
    pub causes: Vec<CauseRow>,
}

impl Judgement {
    /// As it should be.
    pub fn ok(check: &'static str, what: impl Into<String>) -> Judgement {
        Judgement {
            check,
            verdict: Verdict::Ok,
            what: what.into(),
            remedy: None,
            because_of: None,
            command: None,
            causes: Vec::new(),
        }
    }

    /// It works, but.
    pub fn warning(check: &'static str, what: impl Into<String>, remedy: impl Into<String>) -> Judgement {
        let remedy = remedy.into();
        let command =
            remedy.split('`').skip(1).step_by(2).find(|quoted| quoted.contains(' ')).map(str::to_owned);
        Judgement { verdict: Verdict::Warning, remedy: Some(remedy), command, ..Judgement::ok(check, what) }
    }

    /// It does not work.
    pub fn bad(check: &'static str, what: impl Into<String>, remedy: impl Into<String>) -> Judgement {
        Judgement { verdict: Verdict::Bad, ..Judgement::warning(check, what, remedy) }
    }
}

impl Row for Judgement {
    const COLUMNS: &'static [Column<Judgement>] = &[
        Column { title: "CHECK", shown: Shown::Always, cell: |row, _| row.check.to_owned() },
        Column { title: "VERDICT", shown: Shown::Always, cell: |row, _| row.verdict.name().to_owned() },
        Column { title: "WHAT", shown: Shown::Always, cell: |row, _| cell(&row.what) },
        Column {
            title: "REMEDY",
            shown: Shown::Always,
            cell: |row, _| row.remedy.as_deref().map_or_else(|| "-".to_owned(), cell),
        },
    ];
}

/// Looks; fails if something is bad.
pub async fn look(session: &Session) -> Result<(), Failure> {
    let judgements = judge(&Evidence::take(session).await?, wall_clock_ms());
    print(&match session.format {
        Format::Table => screen(&judgements),
        format => listed(&judgements, format)?,
    })?;
    verdict(&judgements)
}

/// Everything, the worst first.
pub fn judge(evidence: &Evidence, now_ms: u64) -> Vec<Judgement> {
    let mut judgements = replicas::judge(evidence, now_ms);
    judgements.extend(fleet::judge(evidence, now_ms));
    causes::explain(&mut judgements, &evidence.survey);
    // Stable: of the same verdict, causes first, and else in the order in which they are looked at.
    judgements.sort_by_key(|it| {
        (it.verdict != Verdict::Bad, it.verdict == Verdict::Ok, it.because_of.is_some(), it.causes.is_empty())
    });
    judgements
}

/// Findings of their own.
fn own(judgements: &[Judgement], verdict: Verdict) -> impl Iterator<Item = &Judgement> {
    judgements.iter().filter(move |it| it.verdict == verdict && it.because_of.is_none())
}

/// Each finding with what to type and what follows from it, in 80 columns.
fn screen(judgements: &[Judgement]) -> String {
    let mut screen = String::new();
    let mut add = |title: &str, text: &str| {
        let title = format!("{title:<6}");
        let options = textwrap::Options::new(80).word_splitter(textwrap::WordSplitter::NoHyphenation);
        let text = textwrap::fill(&cell(text), options.initial_indent(&title).subsequent_indent("      "));
        screen.push_str(&(terminal::painted(&text) + "\n"));
    };
    for (title, verdict) in [("BAD", Verdict::Bad), ("WARN", Verdict::Warning)] {
        for found in own(judgements, verdict) {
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
            let (told, others): (Vec<&Judgement>, Vec<&Judgement>) =
                follow.partition(|it| it.check == "regions");
            for regions in told {
                add("", &format!("Because of this: {}.", regions.what));
            }
            if !others.is_empty() {
                let checks: std::collections::BTreeSet<&str> = others.iter().map(|it| it.check).collect();
                add("", &format!("Checks that follow from it: {}.", words::listed(checks)));
            }
        }
    }
    let [faults, warnings] = [Verdict::Bad, Verdict::Warning].map(|verdict| own(judgements, verdict).count());
    format!(
        "{screen}{}, {}. The other checks are ok (-o wide lists all).\n",
        counted(faults, "fault"),
        counted(warnings, "warning")
    )
}

fn verdict(judgements: &[Judgement]) -> Result<(), Failure> {
    match own(judgements, Verdict::Bad).count() {
        0 => Ok(()),
        bad => Err(Failure::new(Exit::Unhealthy, format!("{}; begin with the first", counted(bad, "fault")))
            .advise("docs/runbook.md has more. `metactl debug bundle` keeps the evidence.")),
    }
}

/// "a", "a, b", "a, b and 7 more": a table need not name a thousand.
fn some<T: std::fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    const NAMED: usize = 5;
    let all: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    match all.len().checked_sub(NAMED) {
        None | Some(0) => all.join(", "),
        Some(more) => {
            format!("{} and {more} more", all.iter().take(NAMED).cloned().collect::<Vec<_>>().join(", "))
        }
    }
}

#[cfg(test)]
mod tests;
