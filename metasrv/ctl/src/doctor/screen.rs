//! Renders the text output of `metactl doctor`: root causes first, equal findings grouped, and one cure last.

use std::collections::BTreeSet;

use metasrv_base::format::{format_count, format_list};
use metasrv_report::advice::{self, Block};
use metasrv_report::cure;
use metasrv_report::text::cell;
use metasrv_report::verdict::CauseRow;

use super::{CheckOutcome, CheckSeverity};

/// The checks that are shown although they pass, because they determine how fast a failover is, and what a
/// restore would lose.
const NOTED_CHECKS: [&str; 4] = ["fencing", "port_probe", "snapshot", "backup"];

/// Maximum number of different descriptions that one finding lists.
const MAX_DETAILS: usize = 3;

/// The results of one topic and severity that no other finding explains.
pub struct Finding<'a> {
    first: &'a CheckOutcome,
    others: Vec<&'a CheckOutcome>,
}

impl Finding<'_> {
    /// Describes the finding. Subjects with the same description share it.
    pub fn describe(&self) -> String {
        let CheckOutcome { check, what, causes, .. } = self.first;
        if self.others.is_empty() {
            let is_self_contained = !causes.is_empty() || *check == "conditions";
            return if is_self_contained { what.clone() } else { format!("{check}: {what}") };
        }
        let mut details: Vec<(&str, Vec<&str>)> = Vec::new();
        for outcome in std::iter::once(&self.first).chain(&self.others) {
            let (subject, detail) = match &outcome.detail {
                Some((subject, detail)) => (subject.as_str(), detail.as_str()),
                None => ("", outcome.what.as_str()),
            };
            match details.iter_mut().find(|(known, _)| *known == detail) {
                Some((_, subjects)) => subjects.push(subject),
                None => details.push((detail, vec![subject])),
            }
        }
        let describe = |(detail, subjects): &(&str, Vec<&str>)| {
            let subjects = format_list(subjects.iter().filter(|subject| !subject.is_empty()));
            if subjects.is_empty() { (*detail).to_owned() } else { format!("{subjects}: {detail}") }
        };
        let mut parts: Vec<String> = details.iter().take(MAX_DETAILS).map(describe).collect();
        let omitted: usize = details.iter().skip(MAX_DETAILS).map(|(_, subjects)| subjects.len()).sum();
        parts.extend((omitted > 0).then(|| format!("and {omitted} more")));
        format!("{}: {}", self.first.name(), parts.join("; "))
    }
}

/// Groups the results of one severity that no other result explains.
pub fn findings(outcomes: &[CheckOutcome], severity: CheckSeverity) -> Vec<Finding<'_>> {
    let mut findings: Vec<Finding<'_>> = Vec::new();
    for outcome in outcomes.iter().filter(|it| it.verdict == severity && it.because_of.is_none()) {
        match findings.iter_mut().find(|finding| finding.first.topic == outcome.topic) {
            Some(finding) => finding.others.push(outcome),
            None => findings.push(Finding { first: outcome, others: Vec::new() }),
        }
    }
    findings
}

/// Renders the findings. If there is a fault, warnings are only named, and the screen ends with one cure.
pub fn render(outcomes: &[CheckOutcome], width: usize) -> String {
    let [faults, warnings] = [CheckSeverity::Bad, CheckSeverity::Warning].map(|it| findings(outcomes, it));
    let mut paragraphs = Vec::new();
    let (label, shown) = if faults.is_empty() { ("WARN", &warnings) } else { ("BAD ", &faults) };
    for finding in shown {
        paragraphs.push((label, cell(&finding.describe())));
        paragraphs.extend(consequences(outcomes, finding.first).map(|text| ("", cell(&text))));
        let remedy = finding.first.remedy.as_deref().filter(|_| faults.is_empty());
        paragraphs.extend(remedy.map(|remedy| ("", cell(remedy))));
    }
    let mut counts =
        format!("{}, {}", format_count(faults.len(), "fault"), format_count(warnings.len(), "warning"));
    if faults.is_empty() {
        let noted =
            outcomes.iter().filter(|it| it.verdict == CheckSeverity::Ok && NOTED_CHECKS.contains(&it.check));
        paragraphs.extend(noted.map(|it| ("NOTE", cell(&format!("{}: {}", it.check, it.what)))));
    } else if !warnings.is_empty() {
        counts += &format!(" ({})", cell(&format_list(warnings.iter().map(|it| it.first.name()))));
    }
    let summary = advice::wrap(&format!("{counts}. `metactl doctor -o wide` lists every check."), width);
    advice::render_paragraphs(&paragraphs, width)
        + &summary.join("\n")
        + "\n"
        + &render_cure(outcomes, faults.len() == 1, width)
}

/// Renders the block with the root cause and its cure. Returns an empty string if there is no fault. `is_named`
/// means that the root cause stands alone above the block, and need not be repeated.
pub fn render_cure(outcomes: &[CheckOutcome], is_named: bool, width: usize) -> String {
    let faults = findings(outcomes, CheckSeverity::Bad);
    let Some(root) = faults.first() else { return String::new() };
    let mut block = Block::default();
    if root.first.causes.is_empty() {
        block.causes.extend((!is_named).then(|| root.describe()));
        block.cure.clone_from(&root.first.cure);
    } else {
        // The causes of the health verdict share one cure, the same that `metactl status` offers.
        let causes: Vec<CauseRow> = outcomes.iter().flat_map(|it| it.causes.clone()).collect();
        block.causes = causes.iter().map(CauseRow::describe).collect();
        block.cure = cure::choose(&causes);
    }
    format!("\n{}", block.render(width))
}

/// Describes the results that follow from `root`: the effect on regions in full, and the others by name.
fn consequences(outcomes: &[CheckOutcome], root: &CheckOutcome) -> impl Iterator<Item = String> {
    let (regions, others): (Vec<_>, Vec<_>) = outcomes
        .iter()
        .filter(|it| it.root_topic.as_ref() == Some(&root.topic))
        .partition(|it| it.check == "regions");
    let names: BTreeSet<&str> = others.iter().map(|it| it.name()).collect();
    let names = Vec::from_iter(names).join(", ");
    let effects = regions.into_iter().map(|regions| format!("Because of this: {}.", regions.what));
    effects.chain((!names.is_empty()).then(|| format!("This also explains: {names}.")))
}
