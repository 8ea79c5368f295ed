//! `metactl failover show`, `pause` and `resume`, and `metactl maintenance`: control whether the regions of
//! lost datanodes move automatically.
//!
//! Each command prints the resulting failover state.

use metasrv_base::format::format_list;
use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{GetFailoverResponse, SetFailoverRequest, SetMaintenanceRequest, StuckRegion};
use metasrv_report::advice::render_causes;
pub use metasrv_report::failover::{describe_failovers, hold_reason};
use metasrv_report::procedure::{StuckRow, stuck_rows};
use metasrv_report::text::{Timestamp, cell, format_remaining, yes_or_no};
use metasrv_report::verdict::{self, CauseRow};
use serde::Serialize;

use crate::cli::{FailoverCommand, Format, ReasonArg, Switch, WatchArg};
use crate::exit::Failure;
use crate::node::lifecycle::millis;
use crate::output::{Column, Row, Visibility, print, render_pairs, render_table, render_value};
use crate::session::Session;
use crate::watch;

/// Advice for when the outcome of a change to the failover settings is unknown.
const VERIFY_ADVICE: &str = "Run `metactl failover show` to check whether the change was made.";

/// The failover state, as `metactl failover` prints it.
#[derive(Serialize)]
struct FailoverPage {
    /// `proceed` (failovers run), `hold` (no failover runs) or `reaped_only`. With `reaped_only`, a region
    /// fails over only if a supervisor has reported the exit of its datanode, or if that datanode is known to
    /// be unable to serve the region.
    verdict: String,
    /// The reason why failovers are on hold. Empty if they proceed.
    why: String,
    /// Number of datanodes that hold regions.
    nodes: u64,
    /// Number of datanodes that hold regions, but send no heartbeats.
    silent: u64,
    /// Time at which an operator's pause of failovers ends. Null if failovers are not paused.
    paused_until: Timestamp,
    /// Time at which an operator's override of the failover brake ends. The brake blocks failovers when many
    /// datanodes go silent together. Null if there is no override.
    resumed_until: Timestamp,
    /// Whether maintenance mode is on. In that mode, no region moves automatically.
    maintenance: bool,
    /// The `--reason` of the last command that paused or resumed failovers, or switched maintenance mode.
    reason: String,
    /// The leader's term, a number that increases with each election.
    term: u64,
    /// Regions of lost datanodes that wait for failover.
    waiting: Vec<StuckRow>,
    #[serde(skip)]
    waiting_groups: Vec<WaitingGroup>,
    /// The reasons why regions have no writer and have not failed over, with the primary reason first.
    causes: Vec<CauseRow>,
}

impl From<GetFailoverResponse> for FailoverPage {
    fn from(answer: GetFailoverResponse) -> FailoverPage {
        FailoverPage {
            why: hold_reason(&answer),
            verdict: answer.verdict,
            nodes: answer.nodes,
            silent: answer.silent,
            paused_until: Timestamp(answer.paused_until_ms),
            resumed_until: Timestamp(answer.resumed_until_ms),
            maintenance: answer.maintenance,
            reason: answer.reason,
            term: answer.term,
            waiting_groups: group_by_reason(&answer.waiting),
            waiting: stuck_rows(answer.waiting),
            causes: verdict::cause_rows(answer.causes),
        }
    }
}

impl FailoverPage {
    fn render(&self, format: Format, now_ms: u64) -> String {
        let mut page = render_pairs(&[
            ("FAILOVERS", describe_failovers(&self.verdict, &self.why)),
            ("DATANODES", format!("{}, {} silent", self.nodes, self.silent)),
            ("PAUSED", format_remaining(self.paused_until, now_ms)),
            ("BRAKE OVERRIDDEN", format_remaining(self.resumed_until, now_ms)),
            ("MAINTENANCE", yes_or_no(Some(self.maintenance))),
            ("REASON", cell(&self.reason)),
            ("TERM", self.term.to_string()),
        ]);
        if !self.waiting.is_empty() {
            page.push('\n');
            page.push_str(&render_table(&self.waiting_groups, format, now_ms));
        }
        if !self.causes.is_empty() {
            page.push('\n');
            page.push_str(&render_causes(&self.causes));
        }
        page
    }

    fn render_as(&self, format: Format) -> Result<String, Failure> {
        render_value(self, |page, now| page.render(format, now), format)
    }
}

/// The waiting regions that share one reason.
#[derive(Serialize)]
struct WaitingGroup {
    regions: Vec<u64>,
    why: String,
}

impl Row for WaitingGroup {
    const COLUMNS: &'static [Column<WaitingGroup>] = &[
        Column {
            title: "REGIONS",
            visibility: Visibility::Always,
            cell: |group, _| format_list(&group.regions),
        },
        Column { title: "WHY THEY WAIT", visibility: Visibility::Always, cell: |group, _| cell(&group.why) },
    ];
}

fn group_by_reason(waiting: &[StuckRegion]) -> Vec<WaitingGroup> {
    let mut groups: Vec<WaitingGroup> = Vec::new();
    for row in waiting {
        match groups.iter_mut().find(|group| group.why == row.why) {
            Some(group) => group.regions.push(row.region_id),
            None => groups.push(WaitingGroup { regions: vec![row.region_id], why: row.why.clone() }),
        }
    }
    groups
}

/// Runs a `failover` subcommand.
pub async fn run(session: &Session, command: FailoverCommand) -> Result<(), Failure> {
    match command {
        FailoverCommand::Show { cluster, watch } => show(session, cluster, watch).await,
        FailoverCommand::Pause { time, why } => set(session, Order::PauseMs(millis(time)), why).await,
        FailoverCommand::Resume { time, why } => {
            set(session, Order::ResumeMs(time.map_or(0, millis)), why).await
        }
    }
}

async fn show(session: &Session, cluster: u64, watch: WatchArg) -> Result<(), Failure> {
    watch::show(session, watch, async |session| render_state(session, cluster).await).await
}

/// Fetches the failover state of a cluster, and returns it rendered.
pub async fn render_state(session: &Session, cluster: u64) -> Result<String, Failure> {
    let answer = session.operations().failover(cluster).await?;
    FailoverPage::from(answer).render_as(session.format)
}

async fn set(session: &Session, order: Order, why: ReasonArg) -> Result<(), Failure> {
    let request = SetFailoverRequest { order: Some(order), reason: why.reason };
    let operations = session.operations();
    let answer = session.run_change(operations.set_failover(request), VERIFY_ADVICE).await?;
    print(&FailoverPage::from(answer).render_as(session.format)?)
}

/// Turns maintenance mode on or off, and prints the failover state.
pub async fn maintenance(session: &Session, switch: Switch, why: ReasonArg) -> Result<(), Failure> {
    let request = SetMaintenanceRequest { on: switch == Switch::On, reason: why.reason };
    let operations = session.operations();
    let answer = session.run_change(operations.set_maintenance(request), VERIFY_ADVICE).await?;
    print(&FailoverPage::from(answer).render_as(session.format)?)
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::Cause;

    use super::*;
    use crate::output::render_json;

    fn held() -> FailoverPage {
        FailoverPage::from(GetFailoverResponse {
            verdict: "hold".to_owned(),
            why: "3 of 6 nodes are silent".to_owned(),
            nodes: 6,
            silent: 3,
            paused_until_ms: 1_700_000_000_000,
            waiting: vec![StuckRegion { region_id: 8, why: "the brake holds".to_owned() }],
            ..GetFailoverResponse::default()
        })
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json = render_json(&held(), Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"verdict":"hold","why":"3 of 6 nodes are silent","nodes":6,"silent":3,"#,
                r#""paused_until":"2023-11-14T22:13:20.000Z","resumed_until":null,"maintenance":false,"#,
                r#""reason":"","term":0,"waiting":[{"region_id":8,"why":"the brake holds"}],"causes":[]}"#,
                "\n"
            ))
        );
    }

    #[test]
    fn regions_are_grouped_by_reason_and_the_cure_is_last() {
        let stuck = |region_id| StuckRegion { region_id, why: "the brake holds".to_owned() };
        let command = "metactl failover resume --for 10m".to_owned();
        let page = FailoverPage::from(GetFailoverResponse {
            waiting: (1..=100).map(stuck).collect(),
            causes: vec![Cause { code: "too_many_silent".to_owned(), command, ..Cause::default() }],
            ..GetFailoverResponse::default()
        })
        .render(Format::Table, 0);
        assert!(page.contains("1, 2, 3, 4, 5 and 95 more  the brake holds\n"), "{page}");
        assert!(page.ends_with(" metactl failover resume --for 10m\n"), "{page}");
    }

    #[test]
    fn a_page_says_why_nothing_moves_and_until_when() {
        let page = held().render(Format::Table, 1_699_999_940_000);
        for part in ["held: 3 of 6 nodes are silent", "6, 3 silent", "for 1m", "8        the brake holds"] {
            assert!(page.contains(part), "{part} is missing:\n{page}");
        }
        let reaped = FailoverPage { verdict: "reaped_only".to_owned(), ..held() };
        assert!(reaped.render(Format::Table, 0).contains("except for datanodes whose process"));
        let well = FailoverPage { verdict: "proceed".to_owned(), waiting: Vec::new(), ..held() };
        let page = well.render(Format::Table, 1_700_000_000_000);
        assert!(page.starts_with("FAILOVERS         proceed\n") && !page.contains("WHY"), "{page}");
        assert!(page.contains("PAUSED            -\n"), "it has passed:\n{page}");
    }
}
