//! `metactl wait --for CONDITION`: blocks a script until a condition holds.
//!
//! The wait continues through elections and while no replica responds. On success, the command prints the
//! output of `metactl status` for `healthy`, and that of `metactl leader show` for `leader`.

use metasrv_base::format::format_count;
use metasrv_client::ClientError;
use metasrv_report::cure::Cure;
use metasrv_report::status::Overview;

use crate::cli::WaitCondition;
use crate::exit::{Exit, Failure};
use crate::leader::LeaderRow;
use crate::output::{print, print_one, print_stderr};
use crate::session::{PollResult, Session, WaitOutcome};
use crate::{procedure, status, survey};

/// Waits until `condition` holds, and prints the resulting state.
pub async fn wait_for_condition(
    session: &Session,
    condition: WaitCondition,
    keyspace: Option<&str>,
) -> Result<(), Failure> {
    let subject = &keyspace.map_or_else(|| "the cluster".to_owned(), |name| format!("keyspace {name}"));
    match condition {
        WaitCondition::Leader | WaitCondition::Idle if keyspace.is_some() => {
            Err(Failure::new(Exit::Usage, "--keyspace applies only to --for healthy"))
        }
        WaitCondition::Healthy => {
            let mut cure = None;
            let waited = poll_until(session, condition, subject, async || {
                poll_healthy(session, keyspace, &mut cure).await
            })
            .await;
            let overview = waited.map_err(|failure| match cure {
                Some(cure) if failure.exit == Exit::TimedOut => failure.without_advice().with_cure(cure),
                _ => failure,
            })?;
            print(&status::render_overview(&overview, session.format)?)
        }
        WaitCondition::Leader => {
            let leader = poll_until(session, condition, subject, async || poll_leader(session).await).await?;
            print_one(&leader, session.format)
        }
        WaitCondition::Idle => {
            poll_until(session, condition, subject, async || poll_idle(session).await).await?;
            print(&procedure::list(session).await?)
        }
    }
}

async fn poll_until<T>(
    session: &Session,
    condition: WaitCondition,
    subject: &str,
    mut poll: impl AsyncFnMut() -> Result<PollResult<T>, ClientError>,
) -> Result<T, Failure> {
    let (reached, state) = match condition {
        WaitCondition::Healthy => (&*format!("{subject} is healthy"), &*format!("{subject} is not healthy")),
        WaitCondition::Leader => ("a replica leads", "there is no leader"),
        WaitCondition::Idle => ("the cluster is idle", "the cluster is not idle"),
    };
    let mut polls = 0_u64;
    let counted = async || {
        polls += 1;
        match poll().await {
            // The replicas of one cluster disagree briefly while their store is replaced.
            Err(error @ ClientError::SeveralClusters { .. }) => Ok(PollResult::Pending(error.to_string())),
            polled => polled,
        }
    };
    match session.wait(counted).await? {
        WaitOutcome::Done(found) => {
            // Otherwise the last line on stderr would still be `waiting: ...`.
            if polls > 1 {
                print_stderr(reached);
            }
            Ok(found)
        }
        WaitOutcome::TimedOut(so_far) => {
            let what = format!("{state} after {}: {so_far}", session.limit());
            Err(Failure::new(Exit::TimedOut, what)
                .with_advice("Try again with a longer --timeout, or run `metactl status` to find the cause."))
        }
        WaitOutcome::Interrupted(so_far) => Err(Failure::new(Exit::Failed, format!("interrupted: {so_far}"))),
    }
}

/// Checks whether the cluster is healthy, and stores the cure of its current fault in `cure`.
async fn poll_healthy(
    session: &Session,
    keyspace: Option<&str>,
    cure: &mut Option<Cure>,
) -> Result<PollResult<Overview>, ClientError> {
    let mut survey = survey::query_all(session).await.inspect_err(|_| *cure = None)?;
    let overview = match keyspace {
        None => status::build_overview(session, &survey).await,
        Some(name) => match status::keyspace_overview(session, &mut survey, name).await {
            // A sidecar that is starting may be about to create it.
            Err(ClientError::NotFound(why)) => return Ok(PollResult::Pending(why)),
            overview => overview?,
        },
    };
    cure.clone_from(&overview.cure);
    Ok(overview.why_not_healthy().map_or(PollResult::Ready(overview), PollResult::Pending))
}

async fn poll_leader(session: &Session) -> Result<PollResult<LeaderRow>, ClientError> {
    let leader = LeaderRow::from_survey(&survey::query_all(session).await?);
    Ok(match leader.filter(|leader| leader.confirmed) {
        Some(leader) => PollResult::Ready(leader),
        None => PollResult::Pending("no replica reports itself as the leader".to_owned()),
    })
}

async fn poll_idle(session: &Session) -> Result<PollResult<()>, ClientError> {
    match session.operations_for_poll().procedures().await?.procedures.len() {
        0 => Ok(PollResult::Ready(())),
        count => Ok(PollResult::Pending(format!("waiting for {}", format_count(count, "running procedure")))),
    }
}
