//! `metactl top`: shows the busiest datanodes, the leader, and etcd's request rate and latency.
//!
//! The screen refreshes on a terminal, and is printed once elsewhere. Rates are computed from two samples, so
//! even a single screen takes a second.

mod view;

use std::io::IsTerminal as _;
use std::time::Duration;

use futures_util::future::{join, join_all};
use metasrv_base::clock::SystemClock;
use metasrv_core::time::Clock as _;

use crate::cli::{Format, TopArgs};
use crate::exit::{Exit, Failure};
use crate::output::{print, print_stderr, render_value};
use crate::session::Session;
use crate::survey;
use crate::watch::{CLEAR_SCREEN, is_transient};
use view::{TopSample, TopView};

/// Interval between two samples of the cluster's counters.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the `top` screen, once or repeatedly until Ctrl-C.
pub async fn top(session: &Session, args: TopArgs) -> Result<(), Failure> {
    let max_nodes = usize::try_from(args.nodes).unwrap_or(usize::MAX);
    let is_table = matches!(session.format, Format::Table | Format::Wide);
    let live = is_table && !args.once && std::io::stdout().is_terminal();
    let mut before = take_sample(session).await?;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        match take_sample(&session.with_new_deadline()).await {
            Ok(now) => {
                let view = TopView::between(&before, &now, max_nodes);
                let text = render_value(&view, |view, now| view.render(session.format, now), session.format)?;
                print(&if live { format!("{CLEAR_SCREEN}{text}") } else { text })?;
                before = now;
            }
            Err(failure) if live && is_transient(failure.exit) => print_stderr(&failure.to_string()),
            Err(failure) => return Err(failure),
        }
        if !live {
            return Ok(());
        }
    }
}

async fn take_sample(session: &Session) -> Result<TopSample, Failure> {
    let survey = survey::query_all(session).await?;
    let Some(leader) = survey.leader().cloned() else {
        return Err(Failure::new(Exit::Unhealthy, "no replica leads: nobody knows which datanode is busy")
            .with_advice("`metactl status` shows what each replica knows; `metactl doctor` what to do."));
    };
    let inspection = session.client.inspection();
    let answering = survey.replicas.iter().filter(|replica| replica.status.is_ok());
    // Replicas of older versions do not support inspection, and get no etcd row.
    let inspected = join_all(answering.map(|replica| inspection.inspect(&replica.addr)));
    let (nodes, inspected) = join(session.admin().list_live_nodes(), inspected).await;
    Ok(TopSample {
        at: SystemClock.now(),
        leader,
        nodes: nodes?.nodes,
        metrics: inspected.into_iter().flatten().map(|replica| (replica.name, replica.metrics)).collect(),
    })
}
