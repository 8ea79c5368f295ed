//! `metactl node drain` and `metactl plan drain`: move all regions off a datanode, or show the plan for that.

use std::collections::BTreeSet;

use metasrv_client::ClientError;
use metasrv_core::health_verdict::Verdict;
use metasrv_proto::admin::{DrainNodeRequest, DrainNodeResponse};
use metasrv_report::procedure::DrainPlan;
use metasrv_report::verdict;

use crate::cli::{DrainArgs, Format, NodeArg};
use crate::exit::Failure;
use crate::output::{print, print_stderr, render_value};
use crate::procedure::{ProcedureRef, wait_for_end, wait_for_writers};
use crate::session::{PollResult, Session};
use crate::survey;

/// Prints what a drain would do, without starting it.
pub async fn plan(session: &Session, which: NodeArg) -> Result<(), Failure> {
    let answer = session.operations().drain_node(request(which, String::new(), true)).await?;
    show(which, answer, session.format)
}

/// Starts a drain. With `--wait`, prints progress until the regions are writable on other datanodes.
pub async fn drain(session: Session, drain: DrainArgs) -> Result<(), Failure> {
    let session = if drain.wait { session.with_long_timeout() } else { session };
    let operations = session.operations();
    let begin = operations.drain_node(request(drain.which, drain.why.reason, false));
    let advice = "Before you retry, run `metactl procedure list` to check whether the drain started.";
    let answer = session.run_change(begin, advice).await?;
    let work = ProcedureRef::Drain { id: answer.procedure_id };
    let planned = answer.moves.iter().map(|planned| planned.region_id);
    let regions: BTreeSet<u64> = planned.chain(answer.stuck.iter().map(|stuck| stuck.region_id)).collect();
    // Print before waiting: the user needs the procedure id without `--wait`, and if the wait fails.
    show(drain.which, answer, session.format)?;
    if !drain.wait {
        print_stderr(&work.advice());
        return Ok(());
    }
    wait_for_end(&session, work).await?;
    // The datanode is also empty if its regions were failed over, or if a target failed after it got the route.
    wait_for_writers(&session, work, async || poll_writable(&session, &regions).await).await?;
    print_stderr(&format!(
        "datanode {} is empty and cordoned. To place regions on it again, run `metactl node uncordon {}`",
        drain.which.node, drain.which
    ));
    Ok(())
}

/// Checks that every region in `regions` that still exists is writable.
async fn poll_writable(session: &Session, regions: &BTreeSet<u64>) -> Result<PollResult<()>, ClientError> {
    let listed = match session.admin().list_regions(None).await {
        Ok(list) => list.regions,
        // Millions of regions cannot be listed within one call's deadline, so fall back to the health
        // verdict.
        Err(error) => {
            let is_healthy =
                Verdict::named(&verdict::assess_cluster(&survey::query_all(session).await?).verdict)
                    == Verdict::Healthy;
            return if is_healthy { Ok(PollResult::Ready(())) } else { Err(error) };
        }
    };
    let waiting = listed.iter().find(|region| !region.writable && regions.contains(&region.region_id));
    Ok(waiting.map_or(PollResult::Ready(()), |region| {
        PollResult::Pending(format!(
            "region {} is not writable on datanode {} yet",
            region.region_id, region.node_id
        ))
    }))
}

fn show(which: NodeArg, answer: DrainNodeResponse, format: Format) -> Result<(), Failure> {
    let plan = DrainPlan::from_response(which.cluster, which.node, answer);
    print(&render_value(&plan, |plan, now| plan.render(format, now), format)?)
}

fn request(which: NodeArg, reason: String, dry_run: bool) -> DrainNodeRequest {
    DrainNodeRequest { node_id: which.node, cluster_id: which.cluster, reason, dry_run }
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{PlannedMove, StuckRegion};

    use super::*;
    use crate::output::render_json;

    fn planned() -> DrainPlan {
        let answer = DrainNodeResponse {
            procedure_id: 0,
            moves: vec![PlannedMove { region_id: 7, from_node: 3, to_node: 1 }],
            stuck: vec![StuckRegion { region_id: 8, why: "it is being migrated".to_owned() }],
            eta_ms: Some(61_000),
        };
        DrainPlan::from_response(0, 3, answer)
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json = render_json(&planned(), Format::Jsonl);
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
        let page = planned().render(Format::Table, 0);
        for part in
            ["PROCEDURE          -", "TAKES              about 2m", "7       3     1", "8       it is being"]
        {
            assert!(page.contains(part), "{part} is missing:\n{page}");
        }
        let unmeasured = DrainPlan::from_response(0, 3, DrainNodeResponse::default());
        let page = unmeasured.render(Format::Table, 0);
        assert!(page.contains("not known") && !page.contains("WHY"), "{page}");
    }
}
