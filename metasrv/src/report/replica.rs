//! What each replica says of itself: a line of `metactl status`.

use serde::Serialize;

use super::survey::Replica;
use super::table::{Column, Row, Shown};
use super::text::{ago, cell, count};

/// One replica, in its own words.
#[derive(Serialize)]
pub struct ReplicaRow {
    addr: String,
    answers: bool,
    name: Option<String>,
    role: Option<String>,
    /// The term of the leader that it sees. Null if it sees none.
    term: Option<u64>,
    leader_name: Option<String>,
    leader_addr: Option<String>,
    /// How old that view is. Null for the leader, which needs none.
    seen_ms_ago: Option<u64>,
    /// Where it stands in the store, and when that was last known to be current. Null for the leader.
    revision: Option<u64>,
    as_of_ms_ago: Option<u64>,
    /// Why it does not answer.
    pub error: Option<String>,
}

impl Row for ReplicaRow {
    const COLUMNS: &'static [Column<ReplicaRow>] = &[
        Column { title: "REPLICA", shown: Shown::Always, cell: |replica, _| or_dash(&replica.name) },
        Column { title: "ADDR", shown: Shown::Always, cell: |replica, _| cell(&replica.addr) },
        Column {
            title: "ROLE",
            shown: Shown::Always,
            cell: |replica, _| replica.role.as_deref().map_or_else(|| "no answer".to_owned(), cell),
        },
        Column {
            title: "SEES LEADER",
            shown: Shown::Always,
            cell: |replica, _| or_dash(&replica.leader_name),
        },
        Column {
            title: "OF TERM",
            shown: Shown::Always,
            cell: |replica, _| replica.term.map_or_else(|| "-".to_owned(), |term| term.to_string()),
        },
        Column {
            title: "SEEN",
            shown: Shown::Always,
            cell: |replica, _| replica.seen_ms_ago.map_or_else(|| "-".to_owned(), ago),
        },
        Column { title: "REVISION", shown: Shown::Wide, cell: |replica, _| count(replica.revision) },
        Column {
            title: "AS OF",
            shown: Shown::Wide,
            cell: |replica, _| replica.as_of_ms_ago.map_or_else(|| "-".to_owned(), ago),
        },
        Column { title: "LEADER ADDR", shown: Shown::Wide, cell: |replica, _| or_dash(&replica.leader_addr) },
    ];
}

impl From<&Replica> for ReplicaRow {
    fn from(replica: &Replica) -> ReplicaRow {
        let addr = replica.addr.clone();
        let present = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        match &replica.status {
            Ok(status) => ReplicaRow {
                addr,
                answers: true,
                name: present(&status.name),
                role: present(&status.role),
                term: Some(status.term).filter(|term| *term != 0),
                leader_name: present(&status.leader_name),
                leader_addr: present(&status.leader_addr),
                seen_ms_ago: status.seen_ms_ago,
                revision: status.follower.map(|view| view.revision),
                as_of_ms_ago: status.follower.map(|view| view.as_of_ms_ago),
                error: None,
            },
            Err(error) => ReplicaRow {
                addr,
                answers: false,
                name: None,
                role: None,
                term: None,
                leader_name: None,
                leader_addr: None,
                seen_ms_ago: None,
                revision: None,
                as_of_ms_ago: None,
                error: Some(error.to_string()),
            },
        }
    }
}

fn or_dash(text: &Option<String>) -> String {
    cell(text.as_deref().unwrap_or_default())
}
