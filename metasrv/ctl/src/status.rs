//! `metactl status`: queries every replica, prints the overview, and turns its verdict into an exit code.

use metasrv_core::health_verdict::Verdict;
use metasrv_report::status::Overview;
use metasrv_report::text::cell;

use crate::cli::Format;
use crate::exit::{Exit, Failure};
use crate::output::render_value;
use crate::session::Session;
use crate::survey::{self, Survey};
use crate::watch::Screen;

/// Returns the rendered overview, together with a failure if the cluster is unhealthy.
pub async fn render_status(session: &Session) -> Result<Screen, Failure> {
    let overview = build_overview(session, &survey::query_after_election(session).await?).await;
    Ok(Screen { text: render_overview(&overview, session.format)?, verdict: fail_if_unhealthy(&overview) })
}

/// Builds the overview from a survey, and adds the leader's failover state.
pub async fn build_overview(session: &Session, survey: &Survey) -> Overview {
    let mut overview = Overview::from_survey(survey);
    // The failover state is optional and has a short timeout. Leaders of older versions do not support the
    // call.
    if survey.leader().is_some()
        && let Ok(failovers) = session.operations_with_short_timeout().failover(0).await
    {
        overview.add_failovers(&failovers);
    }
    overview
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
    let advice = match overview.causes.first().and_then(|cause| cause.command.as_deref()) {
        Some(command) => format!("Type: {}", cell(command)),
        None => "`metactl doctor` says more.".to_owned(),
    };
    Err(Failure::new(Exit::Unhealthy, format!("unhealthy: {why}")).with_advice(advice))
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{FollowerView, GetStatusResponse};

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
        assert_eq!(bad.problems, ["other_installation: node 7: it is wrong (says a)"]);
        let both = [leading(12, 12), follower()].map(|it| with(&[("other_installation", "bad")], it));
        assert_eq!(overview(both.into()).problems, bad.problems, "whoever was asked first");
        assert_eq!(fail_if_unhealthy(&bad).err().map(|failure| failure.exit), Some(Exit::Unhealthy));
        for (overview, title) in [(&warned, "WARNINGS"), (&bad, "PROBLEMS")] {
            let screen = overview.render(Format::Table);
            assert!(screen.contains(title) && screen.ends_with("WHAT TO DO\nPut it right.\n"), "{screen}");
        }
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
    fn regions_that_nobody_may_write_to_are_unhealthy() {
        let overview = overview(vec![leading(12, 11)]);
        assert!(!overview.healthy);
        assert_eq!(overview.problems, ["1 of 12 regions are not writable"]);
        assert_eq!(fail_if_unhealthy(&overview).err().map(|failure| failure.exit), Some(Exit::Unhealthy));
    }

    #[test]
    fn without_a_leader_it_shows_what_followers_know() {
        let overview = overview(vec![reachable_replica("a", "follower", 4, "b"), unreachable_replica("b")]);
        assert_eq!(fail_if_unhealthy(&overview).err().map(|failure| failure.exit), Some(Exit::Unhealthy));
        let screen = overview.render(Format::Table);
        assert!(screen.contains("\nLEADER  none; others name b at b:3002, term 4\n"), "{screen}");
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
        for line in ["NODES    3 known\n", "REGIONS  12, who", "AS OF    5s ago, at revision 9"] {
            assert!(screen.contains(line), "{line} is missing:\n{screen}");
        }
        let json: serde_json::Value = serde_json::to_value(&overview).unwrap();
        assert_eq!((&json["regions"], &json["revision"]), (&12.into(), &9.into()));
        assert_eq!(json["as_of_ms_ago"], 5_000);
        assert!(json["regions_writable"].is_null() && json["nodes_connected"].is_null(), "{json}");
    }
}
