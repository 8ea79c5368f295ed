//! The row that shows the current leader.

use metasrv_proto::admin::GetStatusResponse;
use serde::Serialize;

use super::survey::{ReportedLeader, Survey};
use super::table::{Column, Row, Visibility};
use super::text::cell;

/// The current leader of the metasrv cluster.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct LeaderRow {
    /// Name of the replica that leads.
    pub name: String,
    /// The leader's address.
    pub addr: String,
    /// The leader's term, a number that increases with each election.
    pub term: u64,
    /// Whether the named replica itself reports that it leads. If false, only standbys report it as the
    /// leader, and it may be down.
    pub confirmed: bool,
}

impl Row for LeaderRow {
    const COLUMNS: &'static [Column<LeaderRow>] = &[
        Column { title: "NAME", visibility: Visibility::Always, cell: |leader, _| cell(&leader.name) },
        Column { title: "ADDR", visibility: Visibility::Always, cell: |leader, _| cell(&leader.addr) },
        Column { title: "TERM", visibility: Visibility::Always, cell: |leader, _| leader.term.to_string() },
        Column {
            title: "CONFIRMED",
            visibility: Visibility::Always,
            cell: |leader, _| if leader.confirmed { "yes" } else { "no" }.to_owned(),
        },
    ];
}

impl LeaderRow {
    /// Returns the replica that reports itself as leader, or else the leader that the standbys report.
    /// Returns `None` if their reports are stale.
    pub fn from_survey(survey: &Survey) -> Option<LeaderRow> {
        let named = |ReportedLeader { name, addr, term }| LeaderRow { name, addr, term, confirmed: false };
        let reported = || survey.reported_leader().filter(|_| survey.stale_election_ms().is_none());
        survey.leader().map(LeaderRow::confirmed).or_else(|| reported().map(named))
    }

    /// Builds a confirmed row from the leader's own status.
    pub fn confirmed(status: &GetStatusResponse) -> LeaderRow {
        LeaderRow {
            name: status.name.clone(),
            addr: status.leader_addr.clone(),
            term: status.term,
            confirmed: true,
        }
    }
}
