//! `metactl node drain` and `metactl plan drain`: all regions away from a datanode, and what that would come to.

use std::collections::BTreeSet;

use metasrv::report::procedure::DrainPlan;
use metasrv_client::ClientError;
use metasrv_core::verdict::Verdict;
use metasrv_proto::admin::{DrainNodeRequest, DrainNodeResponse};

use crate::cli::{Drain, Format, Which};
use crate::exit::Failure;
use crate::output::{print, say, shown};
use crate::procedure::{Work, wait_for_end, wait_for_writers};
use crate::session::{Look, Session};
use crate::{survey, verdict};

/// Says what a drain would do.
pub async fn plan(session: &Session, which: Which) -> Result<(), Failure> {
    let answer = session.operations().drain_node(request(which, String::new(), true)).await?;
    show(which, answer, session.format)
}

/// Begins a drain; on request waits until its regions are writable elsewhere, and prints its progress.
pub async fn drain(session: Session, drain: Drain) -> Result<(), Failure> {
    let session = if drain.wait { session.patient() } else { session };
    let operations = session.operations();
    let begin = operations.drain_node(request(drain.which, drain.why.reason, false));
    let look = "`metactl procedure list` tells whether it began; look before you repeat it.";
    let answer = session.change(begin, look).await?;
    let work = Work::Drain { id: answer.procedure_id };
    let planned = answer.moves.iter().map(|planned| planned.region_id);
    let regions: BTreeSet<u64> = planned.chain(answer.stuck.iter().map(|stuck| stuck.region_id)).collect();
    // Printed at once: whoever waits in vain, or does not wait at all, needs the number.
    show(drain.which, answer, session.format)?;
    if !drain.wait {
        say(&work.advice());
        return Ok(());
    }
    wait_for_end(&session, work).await?;
    // The datanode is also empty if its regions were failed over, or if a target failed after it got the route.
    wait_for_writers(&session, work, async || writable(&session, &regions).await).await?;
    say(&format!(
        "datanode {} is empty, and takes no regions until: metactl node uncordon {}",
        drain.which.node, drain.which
    ));
    Ok(())
}

/// Checks that those of `regions` that still exist are writable.
async fn writable(session: &Session, regions: &BTreeSet<u64>) -> Result<Look<()>, ClientError> {
    let listed = match session.admin().list_regions(None).await {
        Ok(list) => list.regions,
        // Millions of regions cannot be listed within one call's deadline.
        Err(error) => {
            let is_healthy =
                Verdict::named(&verdict::of(&survey::take(session).await?).verdict) == Verdict::Healthy;
            return if is_healthy { Ok(Look::Done(())) } else { Err(error) };
        }
    };
    let waiting = listed.iter().find(|region| !region.writable && regions.contains(&region.region_id));
    Ok(waiting.map_or(Look::Done(()), |region| {
        Look::NotYet(format!(
            "region {} is not writable on datanode {} yet",
            region.region_id, region.node_id
        ))
    }))
}

fn show(which: Which, answer: DrainNodeResponse, format: Format) -> Result<(), Failure> {
    let plan = DrainPlan::of(which.cluster, which.node, answer);
    print(&shown(&plan, |plan, now| plan.page(format, now), format)?)
}

fn request(which: Which, reason: String, dry_run: bool) -> DrainNodeRequest {
    DrainNodeRequest { node_id: which.node, cluster_id: which.cluster, reason, dry_run }
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{PlannedMove, StuckRegion};

    use super::*;
    use crate::output::document;

    fn planned() -> DrainPlan {
        let answer = DrainNodeResponse {
            procedure_id: 0,
            moves: vec![PlannedMove { region_id: 7, from_node: 3, to_node: 1 }],
            stuck: vec![StuckRegion { region_id: 8, why: "it is being migrated".to_owned() }],
            eta_ms: Some(61_000),
        };
        DrainPlan::of(0, 3, answer)
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json = document(&planned(), Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"node_id":3,"cluster_id":0,"procedure_id":null,"eta_ms":61000,"#,
                r#""moves":[{"region_id":7,"from_node_id":3,"to_node_id":1}],"#,
                r#""stuck":[{"region_id":8,"why":"it is being migrated"}]}"#,
                "\n"
            ))
        );
    }

    #[test]
    fn a_plan_says_what_moves_what_stays_and_how_long_it_takes() {
        let page = planned().page(Format::Table, 0);
        for part in
            ["PROCEDURE          -", "TAKES              about 2m", "7       3     1", "8       it is being"]
        {
            assert!(page.contains(part), "{part} is missing:\n{page}");
        }
        let unmeasured = DrainPlan::of(0, 3, DrainNodeResponse::default());
        let page = unmeasured.page(Format::Table, 0);
        assert!(page.contains("not known") && !page.contains("WHY"), "{page}");
    }
}
