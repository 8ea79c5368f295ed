//! `metactl status`: queries every replica, prints the overview, and turns its verdict into an exit code.

use std::time::Duration;

use metasrv_client::ClientError;
use metasrv_core::health_verdict::{CauseCode, Verdict};
use metasrv_report::status::Overview;
use metasrv_report::verdict::is_etcd_cause;

use crate::cli::Format;
use crate::exit::{Exit, Failure};
use crate::output::render_value;
use crate::session::Session;
use crate::survey::{self, Survey};
use crate::watch::Screen;

/// Maximum number of regions that `status` lists to name the keys without a writer. A list of this size takes a
/// few tens of milliseconds. In a larger cluster, only the regions of one affected datanode are listed.
const MAX_LISTED_REGIONS: u64 = 20_000;

/// Time limit for that list. Without it, the screen only names the command that lists the keys.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the rendered overview, together with a failure if the cluster, or else `keyspace`, is unhealthy.
pub async fn render_status(session: &Session, keyspace: Option<&str>) -> Result<Screen, Failure> {
    let mut survey = survey::query_after_election(session).await?;
    let regions = survey.leader().map(|leader| leader.regions);
    let mut overview = match keyspace {
        Some(name) => keyspace_overview(session, &mut survey, name).await?,
        None => build_overview(session, &survey).await,
    };
    let mut verdict = fail_if_unhealthy(&overview);
    if matches!(session.format, Format::Table | Format::Wide) {
        add_unwritable_regions(session, regions, keyspace, &mut overview).await;
        // The text ends with the cause and the cure, and an error after it would push them up.
        verdict = verdict.map_err(|failure| Failure::silent(failure.exit));
    }
    Ok(Screen { text: render_overview(&overview, session.format)?, verdict })
}

/// Fetches examples of the regions without a writer, if there are any. `regions` is the leader's count of all.
async fn add_unwritable_regions(
    session: &Session,
    regions: Option<u64>,
    keyspace: Option<&str>,
    overview: &mut Overview,
) {
    let Some(regions) = regions.filter(|_| overview.unwritable_regions() > 0) else { return };
    let node = match overview.causes.iter().find_map(|cause| cause.node_ids.first()) {
        _ if regions <= MAX_LISTED_REGIONS => None,
        Some(node) => Some(*node),
        None => return,
    };
    let admin = session.admin().with_deadline(LIST_TIMEOUT.min(session.time_left()));
    if let Ok(mut list) = admin.list_regions(node).await {
        list.regions.retain(|region| keyspace.is_none_or(|name| region.group == name));
        overview.add_regions(list.regions);
    }
}

/// Builds the overview from a survey, and adds the leader's failover state.
pub async fn build_overview(session: &Session, survey: &Survey) -> Overview {
    let mut overview = Overview::from_survey(survey);
    // The failover state is optional and has a short timeout.
    if survey.leader().is_some()
        && let Ok(failovers) = session.operations_with_short_timeout().failover(0).await
    {
        overview.add_failovers(&failovers);
    }
    overview
}

/// Builds the overview of one keyspace, by narrowing the leader's status to it. Faults of metasrv and etcd still count.
pub async fn keyspace_overview(
    session: &Session,
    survey: &mut Survey,
    name: &str,
) -> Result<Overview, ClientError> {
    let statuses = survey.replicas.iter_mut().filter_map(|replica| replica.status.as_mut().ok());
    let Some(leader) = statuses.filter(|status| status.role == "leader").max_by_key(|status| status.term)
    else {
        return Ok(Overview::from_survey(survey));
    };
    let found = session.operations_for_poll().assess_keyspace(name).await?;
    let mut assessment = found.assessment.unwrap_or_default();
    assessment.summary.insert_str(0, &format!("in keyspace {name}, "));
    let is_settling = assessment.verdict == Verdict::Settling.name();
    for cause in leader.assessment.take().into_iter().flat_map(|it| it.causes) {
        if is_etcd_cause(&cause) {
            assessment.causes.insert(0, cause);
        } else if is_settling && cause.code == CauseCode::NotRecovered.name() {
            Verdict::Unhealthy.name().clone_into(&mut assessment.verdict);
            assessment.causes.push(cause);
        }
    }
    (leader.assessment, leader.conditions) = (Some(assessment), found.conditions);
    (leader.regions, leader.nodes, leader.nodes_connected) =
        (found.regions, found.nodes, found.nodes_connected);
    let mut overview = Overview::from_survey(survey);
    found.failover.iter().for_each(|failovers| overview.add_failovers(failovers));
    Ok(overview)
}

/// Renders the overview in `format`.
pub fn render_overview(overview: &Overview, format: Format) -> Result<String, Failure> {
    render_value(overview, |overview, _| overview.render(format), format)
}

fn fail_if_unhealthy(overview: &Overview) -> Result<(), Failure> {
    let Some(why) = overview.why_not_healthy().filter(|_| overview.verdict == Verdict::Unhealthy.name())
    else {
        return Ok(());
    };
    let failure = Failure::new(Exit::Unhealthy, format!("unhealthy: {why}"));
    Err(overview.cure.iter().cloned().fold(failure, Failure::with_cure))
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{
        Assessment, Cause, FencingSummary, FollowerView, GetStatusResponse, KeyRange, Region, StorageKind,
    };

    use super::*;
    use crate::survey::Replica;
    use crate::survey::tests::{reachable_replica, unreachable_replica};

    fn overview(replicas: Vec<Replica>) -> Overview {
        Overview::from_survey(&Survey { replicas })
    }

    fn leading(regions: u64, regions_writable: u64) -> Replica {
        let mut leader = reachable_replica("b", "leader", 4, "b");
        if let Ok(status) = &mut leader.status {
            *status = GetStatusResponse {
                nodes: 3,
                nodes_connected: 2,
                regions,
                regions_writable,
                installation: 0xabc,
                ..status.clone()
            };
            status.assessment.as_mut().unwrap().regions_confirmed = regions_writable;
        }
        leader
    }

    #[test]
    fn a_leader_with_all_regions_writable_is_healthy() {
        let overview = overview(vec![
            reachable_replica("a", "follower", 4, "b"),
            leading(12, 12),
            unreachable_replica("c"),
        ]);
        assert_eq!(fail_if_unhealthy(&overview), Ok(()));
        let screen = overview.render(Format::Table);
        for line in ["b at b:3002, term 4", "3 known, 2 connected", "12, 12 writable", "0000000000000abc"] {
            assert!(screen.contains(line), "{line} is missing:\n{screen}");
        }
        assert!(
            screen.contains("c:3002: connection refused"),
            "who does not answer is shown, and why:\n{screen}"
        );
    }

    #[test]
    fn failovers_that_are_held_are_shown_and_are_no_illness() {
        let mut overview = overview(vec![leading(12, 12)]);
        assert!(!overview.render(Format::Table).contains("FAILOVERS"), "nobody has said so");
        overview.failovers = Some("hold".to_owned());
        overview.failovers_why = "maintenance".to_owned();
        assert!(overview.render(Format::Table).contains("FAILOVERS     held: maintenance\n"));
        assert_eq!(fail_if_unhealthy(&overview), Ok(()));
    }

    #[test]
    fn wanted_followers_have_a_line_and_missing_ones_are_not_unhealthy() {
        let mut leader = leading(12, 12);
        if let Ok(status) = &mut leader.status {
            (status.followers_wanted, status.followers_warm) = (12, 9);
        }
        let followed = overview(vec![leader]);
        assert!(followed.render(Format::Table).contains("FOLLOWERS     9 of 12 warm\n"));
        assert_eq!(fail_if_unhealthy(&followed), Ok(()));
        assert!(!overview(vec![leading(12, 12)]).render(Format::Table).contains("FOLLOWERS"));
    }

    fn with(conditions: &[(&str, &str)], replica: Replica) -> Replica {
        let condition = |(name, severity): &(&str, &str)| metasrv_proto::admin::Condition {
            name: (*name).to_owned(),
            severity: (*severity).to_owned(),
            subject: "node 7".to_owned(),
            what: "it is wrong".to_owned(),
            remedy: "Put it right.".to_owned(),
            ..Default::default()
        };
        let conditions = conditions.iter().map(condition).collect();
        let status = replica.status.map(|status| GetStatusResponse { conditions, ..status });
        Replica { status, ..replica }
    }

    /// Checks that a problem reported by any replica makes the cluster unhealthy, and that a warning does
    /// not.
    #[test]
    fn what_a_replica_finds_is_shown_with_what_to_do() {
        let follower = || reachable_replica("a", "follower", 4, "b");
        let warned = overview(vec![with(&[("storage_not_named", "warning")], follower()), leading(12, 12)]);
        assert_eq!(fail_if_unhealthy(&warned), Ok(()));
        let bad = overview(vec![with(&[("other_installation", "bad")], follower()), leading(12, 12)]);
        assert_eq!(bad.problems, ["other_installation: node 7: it is wrong (reported by a)"]);
        let both = [leading(12, 12), follower()].map(|it| with(&[("other_installation", "bad")], it));
        assert_eq!(overview(both.into()).problems, bad.problems, "whoever was asked first");
        assert_eq!(fail_if_unhealthy(&bad).err().map(|failure| failure.exit), Some(Exit::Unhealthy));
        for (overview, title) in [(&warned, "\nWARNING "), (&bad, "\nCAUSE ")] {
            let screen = overview.render(Format::Table);
            assert!(screen.contains(title) && screen.ends_with(" Put it right.\n"), "{screen}");
        }
    }

    fn in_outage(conditions: &[(&str, &str)]) -> Overview {
        let cause = |code: &str, command: &str| Cause {
            code: code.to_owned(),
            text: format!("text of {code}"),
            advice: "Check first.".to_owned(),
            command: command.to_owned(),
            ..Cause::default()
        };
        let mut leader = with(conditions, leading(12, 8));
        leader.status.as_mut().unwrap().assessment = Some(Assessment {
            verdict: "unhealthy".to_owned(),
            summary: "4 of 12 regions have no writer".to_owned(),
            regions_without_writer: 4,
            causes: vec![cause("node_lost", ""), cause("failover_paused", "metactl failover resume")],
            ..Assessment::default()
        });
        overview(vec![leader])
    }

    #[test]
    fn an_outage_ends_with_its_keys_its_causes_and_one_cure_and_only_counts_warnings() {
        let mut outage = in_outage(&[("etcd_version", "warning")]);
        let range = KeyRange { start: b"g".to_vec(), end: b"n".to_vec(), ..KeyRange::default() };
        let region = |region_id, writer: &str, range| Region {
            region_id,
            writer: writer.to_owned(),
            group: "orders".to_owned(),
            range,
            ..Region::default()
        };
        outage.add_regions(vec![
            region(1, "confirmed", None),
            region(2, "none", None),
            region(3, "none", Some(range)),
        ]);
        let screen = outage.render(Format::Table);
        let end = "
UNHEALTHY  4 of 12 regions have no writer.
AFFECTED   orders (keys from g to n), region 2 and 2 more. To list all, run
           `metactl region list --no-writer`.
CAUSE      text of node_lost.
           text of failover_paused.
DO         Check first:
           metactl failover resume
";
        assert!(screen.ends_with(end), "{screen}");
        assert!(screen.contains("1 not shown") && !screen.contains("Put it right"), "{screen}");
        let error = fail_if_unhealthy(&outage).unwrap_err().to_string();
        assert!(error.ends_with("Check first:\n       metactl failover resume"), "{error}");
    }

    #[test]
    fn a_store_that_rejects_writes_is_cured_before_anything_that_needs_a_write() {
        let advice = |condition| in_outage(&[(condition, "bad")]).cure.unwrap().advice;
        assert_eq!(advice("store_failed"), "Put it right.");
        assert_eq!(advice("other_installation"), "Check first.");
    }

    #[test]
    fn the_kind_of_each_storage_is_shown_with_its_reason() {
        let mut leader = leading(12, 12);
        let storages =
            vec![StorageKind { id: "s".to_owned(), why: "x".to_owned(), ..StorageKind::default() }];
        leader.status.as_mut().unwrap().fencing =
            Some(FencingSummary { leased_storages: 1, storages, ..FencingSummary::default() });
        let overview = overview(vec![leader]);
        let screen = overview.render(Format::Table);
        assert!(screen.contains("Storage s uses leases: x."), "{screen}");
        assert_eq!(serde_json::to_value(&overview).unwrap()["fencing"]["storages"][0]["kind"], "leases");
    }

    /// Checks that replicas with different etcd prefixes are reported as unhealthy, because they form
    /// separate clusters.
    #[test]
    fn replicas_with_different_prefixes_are_unhealthy() {
        let under = |prefix: &str, replica: Replica| {
            let status =
                replica.status.map(|status| GetStatusResponse { prefix: prefix.to_owned(), ..status });
            Replica { status, ..replica }
        };
        let lost = under("/metasvr", reachable_replica("a", "leader", 1, "a"));
        let wrong = overview(vec![lost, under("/metasrv", leading(12, 12))]);
        assert_eq!(wrong.problems.len(), 1, "{:?}", wrong.problems);
        for part in ["a has /metasvr", "b has /metasrv", "--prefix"] {
            assert!(wrong.problems[0].contains(part), "{part}: {:?}", wrong.problems);
        }
        let older = under("", reachable_replica("a", "follower", 4, "b"));
        assert!(overview(vec![older, under("/metasrv", leading(12, 12))]).healthy, "it does not say");
    }

    #[test]
    fn without_a_leader_it_shows_what_followers_know() {
        let overview = overview(vec![reachable_replica("a", "follower", 4, "b"), unreachable_replica("b")]);
        assert_eq!(fail_if_unhealthy(&overview).err().map(|failure| failure.exit), Some(Exit::Unhealthy));
        let screen = overview.render(Format::Table);
        assert!(screen.contains("\nLEADER  none (the last one was b at b:3002, term 4)\n"), "{screen}");
        assert!(!screen.contains("REGIONS"), "only a leader knows:\n{screen}");
        let json: serde_json::Value = serde_json::to_value(&overview).unwrap();
        assert_eq!(json["healthy"], false);
        assert_eq!(json["leader"]["confirmed"], false);
        assert!(json["regions"].is_null() && json["installation"].is_null());
        assert!(json["revision"].is_null() && json["as_of_ms_ago"].is_null());
        assert_eq!(json["replicas"][1]["answers"], false);
    }

    #[test]
    fn without_a_leader_the_counts_are_those_of_the_follower_that_has_seen_most() {
        let seen = |name, revision, regions| {
            let mut follower = reachable_replica(name, "follower", 4, "c");
            if let Ok(status) = &mut follower.status {
                let view = FollowerView { revision, as_of_ms_ago: 5_000 };
                *status = GetStatusResponse { nodes: 3, regions, follower: Some(view), ..status.clone() };
            }
            follower
        };
        let overview = overview(vec![seen("a", 8, 11), seen("b", 9, 12), unreachable_replica("c")]);
        assert!(!overview.healthy);
        let screen = overview.render(Format::Table);
        for line in ["NODES    3 known\n", "REGIONS  12, writers unknown", "AS OF    5s ago, at revision 9"] {
            assert!(screen.contains(line), "{line} is missing:\n{screen}");
        }
        let json: serde_json::Value = serde_json::to_value(&overview).unwrap();
        assert_eq!((&json["regions"], &json["revision"]), (&12.into(), &9.into()));
        assert_eq!(json["as_of_ms_ago"], 5_000);
        assert!(json["regions_writable"].is_null() && json["nodes_connected"].is_null(), "{json}");
    }
}
