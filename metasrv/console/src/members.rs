//! The list of replicas in `/overview`, including those that are missing or do not respond.

use metasrv_proto::admin::Member;
use metasrv_report::survey::Survey;
use metasrv_report::text::{Timestamp, non_empty};
use serde::Serialize;

/// One replica, as the console knows it.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct MemberRow {
    /// The replica's name. Null if no replica has reported it.
    pub name: Option<String>,
    /// The replica's gRPC address.
    pub addr: String,
    /// One of `leader`, `standby`, `unreachable` (from the console) and `missing` (from the election).
    state: &'static str,
    version: Option<String>,
    commit: Option<String>,
    started_at: Timestamp,
    missing_since: Timestamp,
}

/// Lists the replicas by name. A replica that no member list has any more keeps its details from `previous`.
pub fn list(survey: &Survey, previous: &[MemberRow]) -> Vec<MemberRow> {
    let describe = |addr: &str| {
        let listed = survey.members().iter().find(|member| member.addr == addr).map(from_member);
        let known = listed.or_else(|| previous.iter().find(|row| row.addr == addr).cloned());
        let row =
            known.unwrap_or_else(|| from_member(&Member { addr: addr.to_owned(), ..Member::default() }));
        MemberRow { state: "unreachable", missing_since: Timestamp(0), ..row }
    };
    let mut rows = Vec::new();
    for status in survey.statuses() {
        let leads = survey.leader().is_some_and(|leader| std::ptr::eq(leader, status));
        let state = if leads { "leader" } else { "standby" };
        rows.push(MemberRow {
            name: non_empty(status.name.clone()),
            state,
            ..describe(&status.advertise_addr)
        });
    }
    let missing = survey.missing_replicas().into_iter().map(|it| MemberRow {
        name: non_empty(it.name.clone()),
        state: "missing",
        missing_since: Timestamp(it.since_ms),
        ..describe(&it.addr)
    });
    let silent =
        survey.replicas.iter().filter(|replica| replica.status.is_err()).map(|replica| &replica.addr);
    let listed = survey.members().iter().map(|member| &member.addr);
    for row in missing.chain(silent.chain(listed).map(|addr| describe(addr))) {
        if rows.iter().all(|known| known.addr != row.addr) {
            rows.push(row);
        }
    }
    rows.sort_by(|one, other| (&one.name, &one.addr).cmp(&(&other.name, &other.addr)));
    rows
}

fn from_member(member: &Member) -> MemberRow {
    MemberRow {
        name: non_empty(member.name.clone()),
        addr: member.addr.clone(),
        state: "unreachable",
        version: non_empty(member.version.clone()),
        commit: non_empty(member.commit.clone()),
        started_at: Timestamp(member.started_at_ms),
        missing_since: Timestamp(0),
    }
}
