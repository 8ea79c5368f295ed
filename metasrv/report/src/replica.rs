//! The per-replica row of `metactl status`.

use serde::Serialize;

use super::survey::{Replica, STALE_AFTER_MS, Survey};
use super::table::{Column, Row, Visibility};
use super::text::{cell, format_ago, format_count};

/// The status that one replica reports about itself.
#[derive(Serialize)]
pub struct ReplicaRow {
    /// Address at which the replica was queried.
    addr: String,
    /// Whether the replica responded.
    answers: bool,
    /// Name of the replica. Null if it did not respond.
    name: Option<String>,
    /// `leader`, `follower` (which here means a standby) or `candidate`. Null if the replica did not respond.
    role: Option<String>,
    /// Term of the leader that this replica knows. Null if it knows no leader.
    term: Option<u64>,
    /// Name of the leader that this replica knows. Null if it knows no leader.
    leader_name: Option<String>,
    /// Address of the leader that this replica knows. Null if it knows no leader.
    leader_addr: Option<String>,
    /// Age of this replica's information about the leader. Null for the leader itself.
    seen_ms_ago: Option<u64>,
    /// Revision of this standby's copy of the metadata. Null for the leader, and until the standby has loaded
    /// the metadata.
    revision: Option<u64>,
    /// Age of this standby's copy of the metadata. Null whenever `revision` is null.
    as_of_ms_ago: Option<u64>,
    /// The error message if the replica did not respond.
    pub error: Option<String>,
    /// The name under which the other replicas know this address.
    #[serde(skip)]
    known_as: Option<String>,
}

impl ReplicaRow {
    /// Adds the name that the other replicas report, which the table shows if this one does not respond.
    pub fn named_by(self, survey: &Survey) -> ReplicaRow {
        let missing = survey.missing_replicas().into_iter().map(|it| (&it.name, &it.addr));
        let mut known = survey.members().iter().map(|it| (&it.name, &it.addr)).chain(missing);
        ReplicaRow {
            known_as: known.find(|(_, addr)| **addr == self.addr).map(|(name, _)| name.clone()),
            ..self
        }
    }
}

impl Row for ReplicaRow {
    const COLUMNS: &'static [Column<ReplicaRow>] = &[
        Column {
            title: "REPLICA",
            visibility: Visibility::Always,
            cell: |replica, _| or_dash(&replica.name.clone().or_else(|| replica.known_as.clone())),
        },
        Column { title: "ADDR", visibility: Visibility::Always, cell: |replica, _| cell(&replica.addr) },
        Column {
            title: "ROLE",
            visibility: Visibility::Always,
            cell: |replica, _| replica.role.as_deref().map_or_else(|| "unreachable".to_owned(), format_role),
        },
        Column {
            title: "KNOWN LEADER",
            visibility: Visibility::Always,
            cell: |replica, _| match (&replica.leader_name, replica.seen_ms_ago) {
                (Some(name), Some(STALE_AFTER_MS..)) => format!("{} (stale)", cell(name)),
                (name, _) => or_dash(name),
            },
        },
        Column {
            title: "TERM",
            visibility: Visibility::Always,
            cell: |replica, _| replica.term.map_or_else(|| "-".to_owned(), |term| term.to_string()),
        },
        Column {
            title: "SEEN",
            visibility: Visibility::Always,
            cell: |replica, _| replica.seen_ms_ago.map_or_else(|| "-".to_owned(), format_ago),
        },
        Column {
            title: "REVISION",
            visibility: Visibility::Wide,
            cell: |replica, _| format_count(replica.revision),
        },
        Column {
            title: "AS OF",
            visibility: Visibility::Wide,
            cell: |replica, _| replica.as_of_ms_ago.map_or_else(|| "-".to_owned(), format_ago),
        },
        Column {
            title: "LEADER ADDR",
            visibility: Visibility::Wide,
            cell: |replica, _| or_dash(&replica.leader_addr),
        },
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
                known_as: None,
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
                known_as: None,
            },
        }
    }
}

/// Formats a replica's role for text output. The API and JSON call a standby `follower`.
pub fn format_role(role: &str) -> String {
    if role == "follower" { "standby".to_owned() } else { cell(role) }
}

fn or_dash(text: &Option<String>) -> String {
    cell(text.as_deref().unwrap_or_default())
}
