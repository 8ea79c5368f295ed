//! `metactl member list`: lists the replicas of metasrv in the order of the election queue.

use metasrv_base::clock::wall_clock_ms;
use metasrv_proto::admin::Member;
use metasrv_report::replica::format_role;
use metasrv_report::text::{Timestamp, cell, format_ago};
use serde::Serialize;

use crate::cli::Format;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, render_list};
use crate::session::Session;
use crate::survey::{self, Survey};
use crate::watch::Screen;

/// One row of `metactl member list`.
#[derive(Serialize)]
struct MemberRow {
    /// Name of the replica.
    name: String,
    /// Address at which others reach the replica.
    addr: String,
    /// `leader`, or `follower` for a standby.
    role: String,
    /// The leader's term (election number). 0 for standbys.
    term: u64,
    /// The replica's version.
    version: String,
    /// Time at which the replica's process started.
    started_at: Timestamp,
    /// The commit that the replica was built from. Empty if unknown.
    commit: String,
    /// Age of this list of replicas. The age is above 0 only if no replica can reach etcd. The list may then
    /// be out of date, and shows no leader.
    age_ms: u64,
}

impl Row for MemberRow {
    const COLUMNS: &'static [Column<MemberRow>] = &[
        Column { title: "NAME", visibility: Visibility::Always, cell: |member, _| cell(&member.name) },
        Column { title: "ADDR", visibility: Visibility::Always, cell: |member, _| cell(&member.addr) },
        Column { title: "ROLE", visibility: Visibility::Always, cell: |member, _| format_role(&member.role) },
        Column {
            title: "TERM",
            visibility: Visibility::Always,
            cell: |member, _| if member.term == 0 { "-".to_owned() } else { member.term.to_string() },
        },
        Column {
            title: "STARTED",
            visibility: Visibility::Always,
            cell: |member, now| member.started_at.age(now),
        },
        Column { title: "VERSION", visibility: Visibility::Always, cell: |member, _| cell(&member.version) },
        Column { title: "COMMIT", visibility: Visibility::Always, cell: |member, _| cell(&member.commit) },
    ];
}

impl From<&Member> for MemberRow {
    fn from(member: &Member) -> MemberRow {
        MemberRow {
            name: member.name.clone(),
            addr: member.addr.clone(),
            role: member.role.clone(),
            term: member.term,
            version: member.version.clone(),
            started_at: Timestamp(member.started_at_ms),
            commit: member.commit.clone(),
            age_ms: 0,
        }
    }
}

/// Renders the list of replicas. Needs no leader. An empty list is reported as unhealthy.
pub async fn list(session: &Session) -> Result<Screen, Failure> {
    let survey = survey::query_all(session).await?;
    let rows = rows(&survey);
    let mut text = render_list(&rows, session.format)?;
    if matches!(session.format, Format::Table | Format::Wide) {
        text.push_str(&notes(&survey, wall_clock_ms()));
    }
    if !rows.is_empty() {
        return Ok(text.into());
    }
    let failure =
        Failure::new(Exit::Unhealthy, "replicas respond, but none of them is known to be in the election")
            .with_advice("Run `metactl doctor` for the cause and its cure.");
    Ok(Screen { text, verdict: Err(failure) })
}

fn rows(survey: &Survey) -> Vec<MemberRow> {
    let age_ms = survey.stale_election_ms().unwrap_or_default();
    let row = |member: &Member| {
        let row = MemberRow { age_ms, ..MemberRow::from(member) };
        // A replica's own status is newer than any list.
        let has_stepped_down =
            survey.leader().is_none() && survey.statuses().any(|it| it.name == member.name);
        if age_ms > 0 || has_stepped_down {
            MemberRow { role: "follower".to_owned(), term: 0, ..row }
        } else {
            row
        }
    };
    survey.members().iter().map(row).collect()
}

/// Returns the lines below the table: the age of a stale list, and the replicas that are missing or silent.
fn notes(survey: &Survey, now_ms: u64) -> String {
    let stale = survey.stale_election_ms().map(|age| {
        format!("No leader is known. This list is stale: it was last read from etcd {}.\n", format_ago(age))
    });
    let is_silent = |member: &&Member| survey.statuses().all(|status| status.name != member.name);
    let silent = survey
        .members()
        .iter()
        .filter(is_silent)
        .map(|member| format!("{} does not respond at {}.\n", cell(&member.name), cell(&member.addr)));
    let missing = survey.missing_replicas().into_iter().map(|gone| {
        let (name, addr, since) = (cell(&gone.name), cell(&gone.addr), Timestamp(gone.since_ms).age(now_ms));
        format!("{name} at {addr} is missing: it left the election {since}.\n")
    });
    stale.into_iter().chain(silent).chain(missing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{render_json, render_table};
    use crate::survey::Replica;
    use crate::survey::tests::reachable_replica;

    #[test]
    fn the_names_of_its_fields_stay() {
        let member = Member { name: "m1".to_owned(), started_at_ms: 1_700_000_000_000, ..Member::default() };
        let json = render_json(&MemberRow::from(&member), Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"name":"m1","addr":"","role":"","term":0,"version":"","#,
                r#""started_at":"2023-11-14T22:13:20.000Z","commit":"","age_ms":0}"#,
                "\n"
            ))
        );
    }

    #[test]
    fn a_table_has_ages_and_no_term_for_standbys() {
        let member = Member {
            name: "m1".to_owned(),
            addr: "a:1".to_owned(),
            role: "follower".to_owned(),
            version: "0.1.1".to_owned(),
            commit: "93f02f1".to_owned(),
            started_at_ms: 1_700_000_000_000,
            ..Member::default()
        };
        let shown = render_table(&[MemberRow::from(&member)], Format::Table, 1_700_000_003_000);
        let cells: Vec<_> = shown.lines().nth(1).unwrap_or_default().split_whitespace().collect();
        assert_eq!(cells, ["m1", "a:1", "standby", "-", "3s", "ago", "0.1.1", "93f02f1"], "{shown}");
    }

    #[test]
    fn a_stale_list_has_no_leader_and_shows_its_age() {
        let members = vec![Member { name: "m1".into(), role: "leader".into(), term: 3, ..Member::default() }];
        let mut replica = Replica { members, ..reachable_replica("m1", "follower", 3, "m1") };
        replica.status.as_mut().unwrap().seen_ms_ago = Some(12_000);
        let survey = Survey { replicas: vec![replica] };
        let row = rows(&survey).remove(0);
        assert_eq!((row.role.as_str(), row.term, row.age_ms), ("follower", 0, 12_000));
        assert!(notes(&survey, 0).contains("12s ago"));
    }
}
