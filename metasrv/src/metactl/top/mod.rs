//! `metactl top`: which datanodes are busy, who leads, and how etcd keeps up. Live on a terminal, once anywhere else.
//!
//! Rates are what happened between two looks, so that even once takes a second.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the loop |
//! | `view.rs` | what two looks make, and how it is shown |

mod view;

use std::io::IsTerminal as _;
use std::time::Duration;

use futures_util::future::{join, join_all};
use metasrv::clock::SystemClock;
use metasrv_core::time::Clock as _;

use crate::cli::{Format, Top};
use crate::exit::{Exit, Failure};
use crate::output::{print, say, shown};
use crate::session::Session;
use crate::survey;
use crate::watch::{ERASE, may_pass};
use view::{Look, View};

/// Between two looks.
const PAUSE: Duration = Duration::from_secs(1);

/// Shows it until Ctrl-C, or once.
pub async fn top(session: &Session, wanted: Top) -> Result<(), Failure> {
    let most = usize::try_from(wanted.nodes).unwrap_or(usize::MAX);
    let for_people = matches!(session.format, Format::Table | Format::Wide);
    let live = for_people && !wanted.once && std::io::stdout().is_terminal();
    let mut before = look(session).await?;
    loop {
        tokio::time::sleep(PAUSE).await;
        match look(&session.again()).await {
            Ok(now) => {
                let view = View::between(&before, &now, most);
                let text = shown(&view, |view, now| view.page(session.format, now), session.format)?;
                print(&if live { format!("{ERASE}{text}") } else { text })?;
                before = now;
            }
            Err(failure) if live && may_pass(failure.exit) => say(&failure.to_string()),
            Err(failure) => return Err(failure),
        }
        if !live {
            return Ok(());
        }
    }
}

async fn look(session: &Session) -> Result<Look, Failure> {
    let survey = survey::take(session).await?;
    let Some(leader) = survey.leader().cloned() else {
        return Err(Failure::new(Exit::Unhealthy, "no replica leads: nobody knows which datanode is busy")
            .advise("`metactl status` shows what each replica knows; `metactl doctor` what to do."));
    };
    let inspection = session.client.inspection();
    let answering = survey.replicas.iter().filter(|replica| replica.status.is_ok());
    // An older version does not know the question: it has no line of its own then.
    let inspected = join_all(answering.map(|replica| inspection.inspect(&replica.addr)));
    let (nodes, inspected) = join(session.admin().list_live_nodes(), inspected).await;
    Ok(Look {
        at: SystemClock.now(),
        leader,
        nodes: nodes?.nodes,
        pages: inspected.into_iter().flatten().map(|replica| (replica.name, replica.metrics)).collect(),
    })
}
