//! Renders the overview as text. During a fault, the screen ends with the verdict, the causes and one cure.

use metasrv_base::format::{format_count as count_of, format_list};
use metasrv_proto::admin::Region;

use super::Overview;
use super::findings::Finding;
use crate::advice::{self, Block, render_paragraphs};
use crate::failover::describe_failovers;
use crate::leader::LeaderRow;
use crate::region::format_range;
use crate::table::{Format, render_table};
use crate::text::{cell, format_ago, format_count};
use crate::verdict::CauseRow;

/// The command that lists the regions without a writer, with their keys.
const LIST_COMMAND: &str = "metactl region list --no-writer";

/// Maximum length in bytes of one named range. Fits the two bounds of a hash keyspace, and its name.
const MAX_RANGE_BYTES: usize = 80;

impl Overview {
    /// Renders the overview as human-readable text.
    pub fn render(&self, format: Format) -> String {
        let width = advice::screen_width();
        let headline = [(&*self.verdict.to_uppercase(), format!("{}.", cell(&self.summary)))];
        let mut sections = vec![
            render_paragraphs(&headline, width),
            render_paragraphs(&self.facts(), width),
            render_table(&self.replicas, format, 0),
            render_paragraphs(&self.absent_replicas(), width),
        ];
        match self.cure {
            Some(_) => sections.push(self.incident().render(width)),
            None => sections.push(render_paragraphs(&self.warning_lines(), width)),
        }
        sections.retain(|section| !section.is_empty());
        sections.join("\n")
    }

    fn facts(&self) -> Vec<(&'static str, String)> {
        let mut lines = vec![("LEADER", self.leader_line())];
        let counts = &self.counts;
        if let Some((nodes, connected)) = counts.nodes.zip(counts.nodes_connected) {
            lines.push(("NODES", format!("{nodes} known, {connected} connected")));
        }
        if let Some((regions, writable)) = counts.regions.zip(counts.regions_writable) {
            let doubt = Some(self.regions_in_doubt).filter(|doubt| *doubt > 0);
            let doubt = doubt.map_or_else(String::new, |doubt| format!(", {doubt} in doubt"));
            let writable = writable.saturating_sub(self.regions_in_doubt);
            lines.push(("REGIONS", format!("{regions}, {writable} writable{doubt}")));
        }
        if let Some((wanted @ 1.., warm)) = counts.followers_wanted.zip(counts.followers_warm) {
            lines.push(("FOLLOWERS", format!("{warm} of {wanted} warm")));
        }
        if let (Some(age), Some(revision)) = (self.as_of_ms_ago, self.revision) {
            lines.push(("NODES", format!("{} known", format_count(counts.nodes))));
            lines.push(("REGIONS", format!("{}, writers unknown", format_count(counts.regions))));
            lines.push(("AS OF", format!("{}, at revision {revision}, from a standby", format_ago(age))));
        }
        if let Some(verdict) = &self.failovers {
            let until = Some(self.brake_overridden_until).filter(|until| until.0 != 0);
            let overridden =
                until.map(|until| format!("; the brake is overridden until {}", until.format_local()));
            lines.push((
                "FAILOVERS",
                describe_failovers(verdict, &self.failovers_why) + &overridden.unwrap_or_default(),
            ));
        }
        if let Some(fencing) = &self.fencing {
            lines.push(("FENCING", fencing.text.clone()));
        }
        if let Some(heartbeats) = counts.heartbeats {
            let interval = match counts.heartbeat_interval_ms.zip(counts.configured_interval_ms) {
                Some((used, configured)) if used > configured => {
                    format!(
                        ", every {used} ms (slowed down from {configured} ms for a large fleet or an overload)"
                    )
                }
                Some((used, _)) => format!(", every {used} ms"),
                None => String::new(),
            };
            lines.push(("HEARTBEATS", format!("{heartbeats} in this term{interval}")));
        }
        if let Some((used, configured)) = counts.region_lease_ms.zip(counts.configured_lease_ms) {
            let why = format!(" (lengthened from {configured} ms for a large fleet or an overload)");
            lines.push(("REGION LEASE", format!("{used} ms{}", if used > configured { &why } else { "" })));
        }
        if let Some(nodes) = counts.nodes_on_lane {
            let used = format!("used by {} to renew leases over UDP", count_of(nodes, "datanode"));
            let lane = match counts.lane_interval_ms {
                Some(0) => {
                    "paused, because the fleet is too large for it or the leader is overloaded".to_owned()
                }
                Some(ms) => format!("{used}, every {ms} ms"),
                None => used,
            };
            lines.push(("RENEWAL LANE", lane));
        }
        if let Some(installation) = counts.installation {
            lines.push(("INSTALLATION", installation.to_string()));
        }
        if let warnings @ 1.. = self.findings.warnings.len()
            && self.cure.is_some()
        {
            lines.push(("WARNINGS", format!("{warnings} not shown during a fault")));
        }
        lines
    }

    fn leader_line(&self) -> String {
        let Some(LeaderRow { name, addr, term, confirmed }) = &self.leader else { return "none".to_owned() };
        let leader = format!("{} at {}, term {term}", cell(name), cell(addr));
        if *confirmed { leader } else { format!("none (the last one was {leader})") }
    }

    fn absent_replicas(&self) -> Vec<(&'static str, String)> {
        let errors = self.replicas.iter().filter_map(|replica| replica.error.as_deref());
        let missing = self.missing_replicas.iter().map(|replica| {
            let (name, addr, since) =
                (cell(&replica.name), cell(&replica.addr), replica.since.format_local());
            (
                "MISSING",
                format!(
                    "replica {name} ({addr}) has been out of the election since {since}. Start it again."
                ),
            )
        });
        errors.map(|error| ("NO RESPONSE", cell(error))).chain(missing).collect()
    }

    /// Returns each warning, followed by its remedy.
    fn warning_lines(&self) -> Vec<(&'static str, String)> {
        let lines = |warning: &Finding| {
            let command = warning.cure.command.as_ref().map(|command| format!(" Run `{command}`."));
            let remedy = format!("{}{}", warning.cure.advice, command.unwrap_or_default());
            [("WARNING", cell(&warning.describe())), ("", cell(remedy.trim_start()))]
        };
        self.findings.warnings.iter().flat_map(lines).collect()
    }

    fn incident(&self) -> Block {
        let problems = &self.findings.problems;
        let summary = match self.summary_is_problem {
            true => format!("the replicas report {}.", count_of(problems.len().max(1), "problem")),
            false => format!("{}.", self.summary),
        };
        let causes = self.causes.iter().map(CauseRow::describe).chain(problems.iter().map(Finding::describe));
        Block {
            headline: Some((self.verdict.to_uppercase(), summary)),
            notes: Vec::from_iter(self.describe_affected().map(|text| ("AFFECTED", text))),
            causes: causes.collect(),
            cure: self.cure.clone(),
        }
    }

    /// Names the first keys that cannot be written, and the command that lists all. Only a leader can list them.
    fn describe_affected(&self) -> Option<String> {
        let has_leader = self.leader.as_ref().is_some_and(|leader| leader.confirmed);
        let count = Some(self.unwritable_regions()).filter(|count| *count > 0 && has_leader)?;
        let mut named: Vec<String> = self.unwritable_examples.iter().map(describe_keys).collect();
        let more = count.saturating_sub(u64::try_from(named.len()).unwrap_or(u64::MAX));
        if named.is_empty() {
            named.push(count_of(count, "region"));
        } else if more > 0 {
            named.push(format!("{more} more"));
        }
        Some(format!("{}. To list all, run `{LIST_COMMAND}`.", format_list(named)))
    }
}

/// Returns a region's keyspace and range, or its id if it has no range or the range is too long.
fn describe_keys(region: &Region) -> String {
    let keys = region.range.as_ref().map(|range| format!("{} ({})", region.group, format_range(range)));
    keys.filter(|keys| keys.len() <= MAX_RANGE_BYTES)
        .unwrap_or_else(|| format!("region {}", region.region_id))
}
