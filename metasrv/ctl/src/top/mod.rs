//! `metactl top`: shows the hottest key, the busiest regions and datanodes, the leader, and etcd's request rate and latency.
//!
//! The screen refreshes on a terminal, and is printed once elsewhere. Rates are computed from two samples, so
//! even a single screen takes a second.

mod view;

use std::io::IsTerminal as _;
use std::time::Duration;

use futures_util::future::{join_all, join3};
use metasrv_base::clock::SystemClock;
use metasrv_core::time::Clock as _;
use metasrv_proto::admin::ListHotRegionsRequest;

use crate::cli::{Format, TopArgs};
use crate::exit::{Exit, Failure};
use crate::output::{print, print_stderr, render_value};
use crate::session::Session;
use crate::survey;
use crate::watch::{CLEAR_SCREEN, is_transient};
use view::{TopSample, TopView};

/// Interval between two samples of the cluster's counters.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of regions, the busiest, among which the hottest key is searched.
const HOT_REGIONS: u32 = 20;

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
                print(&if live {
                    format!("{CLEAR_SCREEN}{}", clip(&text, terminal_height()))
                } else {
                    text
                })?;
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

fn terminal_height() -> usize {
    let rows = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_row);
    if rows == 0 { usize::MAX } else { rows.into() }
}

/// Shortens a screen to a terminal's `height`, so that the hottest key does not scroll off. The cursor takes
/// the last row.
fn clip(screen: &str, height: usize) -> String {
    let lines = screen.lines().count();
    if lines < height {
        return screen.to_owned();
    }
    let kept = height.saturating_sub(2);
    let shown: String = screen.split_inclusive('\n').take(kept).collect();
    format!("{shown}{} more lines: `metactl top --once` prints all.\n", lines - kept)
}

async fn take_sample(session: &Session) -> Result<TopSample, Failure> {
    let survey = survey::query_all(session).await?;
    let Some(leader) = survey.leader().cloned() else {
        return Err(Failure::new(
            Exit::Unhealthy,
            "no replica leads, and only the leader knows the current load",
        )
        .with_advice("Run `metactl status` to see the cause and how to fix it."));
    };
    let inspection = session.client.inspection();
    let answering = survey.replicas.iter().filter(|replica| replica.status.is_ok());
    let inspected = join_all(answering.map(|replica| inspection.inspect(&replica.addr)));
    let (admin, overview) = (session.admin(), session.client.overview().with_deadline(session.time_left()));
    let hot = overview.hot_regions(ListHotRegionsRequest { limit: HOT_REGIONS, ..Default::default() });
    let (nodes, hot, inspected) = join3(admin.list_nodes_briefly(), hot, inspected).await;
    Ok(TopSample {
        at: SystemClock.now(),
        leader,
        nodes: nodes?.nodes,
        hot_regions: hot?,
        metrics: inspected.into_iter().flatten().map(|replica| (replica.name, replica.metrics)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_screen_keeps_its_first_lines() {
        assert_eq!(clip("a\nb\nc\n", 4), "a\nb\nc\n");
        assert_eq!(clip("a\nb\nc\nd\n", 4), "a\nb\n2 more lines: `metactl top --once` prints all.\n");
    }
}
