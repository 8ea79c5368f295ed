//! `metactl wait --for CONDITION`: blocks a script until a condition holds.
//!
//! The wait continues through elections and while no replica responds. On success, the command prints the
//! output of `metactl status` for `healthy`, and that of `metactl leader show` for `leader`.

use metasrv_client::ClientError;
use metasrv_report::status::Overview;

use crate::cli::WaitCondition;
use crate::exit::{Exit, Failure};
use crate::leader::LeaderRow;
use crate::output::{print, print_one};
use crate::session::{PollResult, Session, WaitOutcome};
use crate::{procedure, status, survey};

/// Waits until `condition` holds, and prints the resulting state.
pub async fn wait_for_condition(session: &Session, condition: WaitCondition) -> Result<(), Failure> {
    match condition {
        WaitCondition::Healthy => {
            let overview = poll_until(session, condition, async || poll_healthy(session).await).await?;
            print(&status::render_overview(&overview, session.format)?)
        }
        WaitCondition::Leader => {
            let leader = poll_until(session, condition, async || poll_leader(session).await).await?;
            print_one(&leader, session.format)
        }
        WaitCondition::Idle => {
            poll_until(session, condition, async || poll_idle(session).await).await?;
            print(&procedure::list(session).await?)
        }
    }
}

async fn poll_until<T>(
    session: &Session,
    condition: WaitCondition,
    poll: impl AsyncFnMut() -> Result<PollResult<T>, ClientError>,
) -> Result<T, Failure> {
    let name = match condition {
        WaitCondition::Healthy => "healthy",
        WaitCondition::Leader => "led",
        WaitCondition::Idle => "idle",
    };
    match session.wait(poll).await? {
        WaitOutcome::Done(found) => Ok(found),
        WaitOutcome::TimedOut(so_far) => {
            let what = format!("metasrv is not {name} within {}: {so_far}", session.limit());
            Err(Failure::new(Exit::TimedOut, what)
                .with_advice("`metactl status` shows what each replica knows. --timeout waits longer."))
        }
        WaitOutcome::Interrupted(so_far) => Err(Failure::new(Exit::Failed, format!("interrupted: {so_far}"))),
    }
}

async fn poll_healthy(session: &Session) -> Result<PollResult<Overview>, ClientError> {
    let overview = status::build_overview(session, &survey::query_all(session).await?).await;
    Ok(overview.why_not_healthy().map_or(PollResult::Ready(overview), PollResult::Pending))
}

async fn poll_leader(session: &Session) -> Result<PollResult<LeaderRow>, ClientError> {
    let leader = LeaderRow::from_survey(&survey::query_all(session).await?);
    Ok(match leader.filter(|leader| leader.confirmed) {
        Some(leader) => PollResult::Ready(leader),
        None => PollResult::Pending("no replica says that it leads".to_owned()),
    })
}

async fn poll_idle(session: &Session) -> Result<PollResult<()>, ClientError> {
    match session.operations_for_poll().procedures().await?.procedures.len() {
        0 => Ok(PollResult::Ready(())),
        count => Ok(PollResult::Pending(format!("{count} procedures are at work"))),
    }
}
