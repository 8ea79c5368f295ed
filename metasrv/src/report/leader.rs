//! Who leads.

use metasrv_proto::admin::GetStatusResponse;
use serde::Serialize;

use super::survey::{Named, Survey};
use super::table::{Column, Row, Shown};
use super::text::cell;

/// Who leads.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct LeaderRow {
    /// The replica's name.
    pub name: String,
    /// Where it is reached.
    pub addr: String,
    /// Its term.
    pub term: u64,
    /// Whether it says so itself. If not, others named it, and it may be gone.
    pub confirmed: bool,
}

impl Row for LeaderRow {
    const COLUMNS: &'static [Column<LeaderRow>] = &[
        Column { title: "NAME", shown: Shown::Always, cell: |leader, _| cell(&leader.name) },
        Column { title: "ADDR", shown: Shown::Always, cell: |leader, _| cell(&leader.addr) },
        Column { title: "TERM", shown: Shown::Always, cell: |leader, _| leader.term.to_string() },
        Column {
            title: "CONFIRMED",
            shown: Shown::Always,
            cell: |leader, _| if leader.confirmed { "yes" } else { "no" }.to_owned(),
        },
    ];
}

impl LeaderRow {
    /// The leader by its own word, else by that of the others.
    pub fn of(survey: &Survey) -> Option<LeaderRow> {
        let named = |Named { name, addr, term }| LeaderRow { name, addr, term, confirmed: false };
        survey.leader().map(LeaderRow::confirmed).or_else(|| survey.named_leader().map(named))
    }

    /// The leader that says this of itself.
    pub fn confirmed(status: &GetStatusResponse) -> LeaderRow {
        LeaderRow {
            name: status.name.clone(),
            addr: status.leader_addr.clone(),
            term: status.term,
            confirmed: true,
        }
    }
}
