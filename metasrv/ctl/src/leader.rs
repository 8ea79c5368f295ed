//! `metactl leader show` and `metactl leader transfer`: show the leader, or move leadership to another
//! replica.

use metasrv_client::{ClientError, Leader};
pub use metasrv_report::leader::LeaderRow;
use metasrv_report::survey::ReportedLeader;
use metasrv_report::text::{cell, format_ago};
use serde::Serialize;

use crate::cli::Format;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_one};
use crate::session::{PollResult, Session, WaitOutcome};
use crate::survey;

/// The new leader after a leadership transfer.
#[derive(Serialize)]
struct TransferRow {
    /// Name of the new leader.
    name: String,
    /// Address of the new leader.
    addr: String,
    /// The new leader's term, a number that increases with each election.
    term: u64,
    /// The previous leader's term, which the transfer ended.
    ended_term: u64,
}

impl Row for TransferRow {
    const COLUMNS: &'static [Column<TransferRow>] = &[
        Column { title: "NAME", visibility: Visibility::Always, cell: |leader, _| cell(&leader.name) },
        Column { title: "ADDR", visibility: Visibility::Always, cell: |leader, _| cell(&leader.addr) },
        Column { title: "TERM", visibility: Visibility::Always, cell: |leader, _| leader.term.to_string() },
        Column {
            title: "ENDED TERM",
            visibility: Visibility::Always,
            cell: |leader, _| leader.ended_term.to_string(),
        },
    ];
}

/// Prints the leader, or fails if no replica leads. JSON output then has the last known leader, as unconfirmed.
pub async fn show(session: &Session) -> Result<(), Failure> {
    let survey = survey::query_all(session).await?;
    if let Some(leader) = survey.leader() {
        return print_one(&LeaderRow::confirmed(leader), session.format);
    }
    let Some(ReportedLeader { name, addr, term }) = survey.reported_leader() else {
        return Err(no_leader("no replica leads or knows a leader"));
    };
    let why = match survey.stale_election_ms() {
        Some(age) => format!("{} led term {term} when etcd was last read, {}", cell(&name), format_ago(age)),
        None => format!("{} won term {term}, but does not confirm that it still leads", cell(&name)),
    };
    if matches!(session.format, Format::Json | Format::Jsonl) {
        print_one(&LeaderRow { name, addr, term, confirmed: false }, session.format)?;
    }
    Err(no_leader(&why))
}

/// Transfers leadership, waits for a leader with a higher term, and prints that leader.
pub async fn transfer(session: &Session, to: &str, reason: &str) -> Result<(), Failure> {
    const VERIFY_ADVICE: &str = "Run `metactl leader show` to see the outcome.";
    let admin = session.admin();
    let ended_term = session.run_change(admin.transfer_leadership(to, reason), VERIFY_ADVICE).await?;
    // Standbys may briefly still name the old leader. Once marked as failed, it is used only if no other
    // leader is named.
    if let Some(old) = session.client.leader() {
        session.client.forget_leader(&old);
    }
    match session.wait(async || poll_for_successor(session, ended_term).await).await? {
        WaitOutcome::Done(leader) => {
            let LeaderRow { name, addr, term, .. } = leader;
            print_one(&TransferRow { name, addr, term, ended_term }, session.format)
        }
        WaitOutcome::TimedOut(so_far) => Err(Failure::new(
            Exit::TimedOut,
            format!("no new leader within {}: {so_far}; the election continues", session.limit()),
        )
        .with_advice(VERIFY_ADVICE)),
        WaitOutcome::Interrupted(so_far) => {
            let what = format!("interrupted: {so_far}; the election continues");
            Err(Failure::new(Exit::Failed, what).with_advice(VERIFY_ADVICE))
        }
    }
}

/// Checks whether a replica confirms that it leads a term after `ended_term`.
async fn poll_for_successor(
    session: &Session,
    ended_term: u64,
) -> Result<PollResult<LeaderRow>, ClientError> {
    let waiting =
        || Ok(PollResult::Pending(format!("term {ended_term} has ended, and no later one has begun")));
    let Leader { addr, term } = session.client.ask_leader().await?;
    if term <= ended_term {
        return waiting();
    }
    let status = session.admin().status_of(&addr).await?;
    if status.role != "leader" || status.term <= ended_term {
        return waiting();
    }
    Ok(PollResult::Ready(LeaderRow::confirmed(&status)))
}

fn no_leader(what: &str) -> Failure {
    Failure::new(Exit::Unhealthy, format!("there is no leader at the moment: {what}"))
        .with_advice("An election takes a few seconds. If no leader follows, run `metactl doctor`.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::render_json;
    use crate::survey::Survey;
    use crate::survey::tests::{reachable_replica, unreachable_replica};

    #[test]
    fn a_leader_is_confirmed_by_itself_alone() {
        let replicas =
            vec![reachable_replica("a", "follower", 4, "b"), reachable_replica("b", "leader", 4, "b")];
        let confirmed = LeaderRow::from_survey(&Survey { replicas });
        let expected =
            |confirmed| LeaderRow { name: "b".to_owned(), addr: "b:3002".to_owned(), term: 4, confirmed };
        assert_eq!(confirmed, Some(expected(true)));
        let replicas = vec![reachable_replica("a", "follower", 4, "b"), unreachable_replica("b")];
        assert_eq!(LeaderRow::from_survey(&Survey { replicas }), Some(expected(false)));
        let replicas = vec![reachable_replica("a", "candidate", 0, ""), unreachable_replica("b")];
        assert_eq!(LeaderRow::from_survey(&Survey { replicas }), None);
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let shown = LeaderRow { name: "b".to_owned(), addr: "b:1".to_owned(), term: 4, confirmed: true };
        let json = render_json(&shown, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"name\":\"b\",\"addr\":\"b:1\",\"term\":4,\"confirmed\":true}\n"));
        let moved = TransferRow { name: "c".to_owned(), addr: "c:1".to_owned(), term: 5, ended_term: 4 };
        let json = render_json(&moved, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"name\":\"c\",\"addr\":\"c:1\",\"term\":5,\"ended_term\":4}\n"));
    }
}
