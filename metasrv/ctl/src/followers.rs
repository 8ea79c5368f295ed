//! `metactl region set`, and the checks that a leader honors `--followers`.
//!
//! An older leader skips request fields that it does not know, and reports success. So the commands check the
//! replicas' versions before the change, and the response after it: the leader can change in between.

use std::collections::BTreeSet;

use metasrv_base::format::format_list;
use metasrv_client::ClientError;
use metasrv_proto::admin::SetFollowersRequest;
use metasrv_report::text::cell;
use serde::Serialize;

use crate::cli::SetRegionsArgs;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_one, print_warnings};
use crate::session::Session;
use crate::survey::{self, Survey};

/// Maximum number of region ids in one call. This is the leader's limit, checked before the request is sent.
const MAX_REGIONS_PER_CALL: usize = 1_000;

const UPGRADE_ADVICE: &str =
    "Upgrade the replicas first: `metactl member list -o wide` shows their versions.";

/// The result of `metactl region set`.
#[derive(Serialize)]
struct SetRow {
    /// Number of regions that the command selected.
    regions: u64,
    /// Number of selected regions whose number of followers the command changed.
    changed: u64,
    /// Number of followers that each selected region should have now.
    wanted_followers: u32,
}

impl Row for SetRow {
    const COLUMNS: &'static [Column<SetRow>] = &[
        Column { title: "REGIONS", visibility: Visibility::Always, cell: |row, _| row.regions.to_string() },
        Column { title: "CHANGED", visibility: Visibility::Always, cell: |row, _| row.changed.to_string() },
        Column {
            title: "FOLLOWERS",
            visibility: Visibility::Always,
            cell: |row, _| row.wanted_followers.to_string(),
        },
    ];
}

/// Sets the wanted number of followers of regions outside any keyspace, and prints how many changed.
pub async fn set(session: &Session, args: SetRegionsArgs) -> Result<(), Failure> {
    let SetRegionsArgs { regions, group, cluster, followers, why } = args;
    let region_ids = Vec::from_iter(BTreeSet::from_iter(regions));
    if region_ids.len() > MAX_REGIONS_PER_CALL {
        let what =
            format!("{} regions were given, but the limit is {MAX_REGIONS_PER_CALL}", region_ids.len());
        return Err(Failure::new(Exit::Usage, what).with_advice("Use --group, or several commands."));
    }
    let group = group.unwrap_or_default();
    let request =
        SetFollowersRequest { region_ids, group, cluster_id: cluster, followers, reason: why.reason };
    let operations = session.operations();
    let change = async { operations.set_followers(request).await.map_err(explain_older_leader) };
    let response =
        session.run_change(change, "Repeat the command: setting followers twice is harmless.").await?;
    print_warnings(&response.warnings);
    let row = SetRow { regions: response.regions, changed: response.changed, wanted_followers: followers };
    print_one(&row, session.format)
}

/// Replaces the bare gRPC status of a leader that lacks `SetFollowers` with its cause and remedy. See
/// [`crate::balance::explain_older_leader`] for the form of that status.
fn explain_older_leader(error: ClientError) -> ClientError {
    match error {
        ClientError::Refused(why) if why.starts_with("Unimplemented") => ClientError::Refused(format!(
            "the leader runs a version without followers, so nothing was changed. {UPGRADE_ADVICE}"
        )),
        other => other,
    }
}

/// Queries the replicas, and fails if their versions do not allow setting this number of followers.
pub async fn check_replicas(session: &Session, followers: u32) -> Result<(), Failure> {
    check_versions(&survey::query_all(session).await?, followers)
}

/// Fails if a replica does not know followers. For 0 only the leader counts, so that followers can be removed
/// after an older standby has joined.
fn check_versions(survey: &Survey, followers: u32) -> Result<(), Failure> {
    let mut older = survey.replicas_without_followers();
    older.retain(|name| followers > 0 || survey.leader().is_some_and(|leader| leader.name == *name));
    if older.is_empty() {
        return Ok(());
    }
    let what = format!(
        "--followers needs a newer version of metasrv on {}, so nothing was changed",
        cell(&format_list(older))
    );
    Err(Failure::new(Exit::Refused, what).with_advice(UPGRADE_ADVICE))
}

/// Fails if the leader's response has another number of followers than the request. `repair` is the command
/// that sets the number afterwards, without the flag.
pub fn check_applied(requested: u32, applied: u32, repair: &str) -> Result<(), Failure> {
    if requested == applied {
        return Ok(());
    }
    let what = "the leader ignored --followers, because its version has no followers. The rest of the command \
                took effect";
    let advice = format!("{UPGRADE_ADVICE} Then run `{repair} --followers {requested}`.");
    Err(Failure::new(Exit::Failed, what).with_advice(advice))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survey::tests::survey_of_versions;

    #[test]
    fn an_older_replica_prevents_followers_and_only_an_older_leader_their_removal() {
        for (leader_knows, standby_knows, followers, refused_for) in [
            (true, true, 1, None),
            (true, false, 1, Some("m2")),
            (true, false, 0, None),
            (false, true, 1, Some("m1")),
            (false, true, 0, Some("m1")),
            (false, false, 2, Some("m1 and m2")),
        ] {
            let failure = check_versions(&survey_of_versions(leader_knows, standby_knows), followers).err();
            assert_eq!(failure.as_ref().map(|it| it.exit), refused_for.map(|_| Exit::Refused), "{failure:?}");
            if let (Some(failure), Some(names)) = (failure, refused_for) {
                assert!(failure.to_string().contains(&format!("on {names}, so nothing")), "{failure}");
            }
        }
    }

    #[test]
    fn an_older_replica_that_does_not_respond_is_known_from_the_member_list() {
        let mut survey = survey_of_versions(true, false);
        survey.replicas.truncate(1);
        assert_eq!(Vec::from_iter(survey.replicas_without_followers()), ["m2"]);
    }

    #[test]
    fn a_response_without_the_followers_is_a_failure_that_names_the_repair() {
        assert_eq!(check_applied(2, 2, "metactl keyspace set a"), Ok(()));
        let failure = check_applied(2, 0, "metactl keyspace set a").unwrap_err();
        assert_eq!(failure.exit, Exit::Failed);
        assert!(failure.to_string().contains("`metactl keyspace set a --followers 2`"), "{failure}");
    }
}
