//! `metactl region`: lists regions with their datanodes and writers, and creates, moves, unpins and drops
//! regions.

pub mod change;
pub mod loss;
pub mod pin;
pub mod show;

use std::collections::BTreeMap;

use metasrv_client::ClientError;
use metasrv_proto::admin::{CreateRegionsRequest, Region};
use metasrv_report::region::RegionRow;

use crate::cli::{CreateRegionsArgs, RegionFilter};
use crate::exit::{Exit, Failure};
use crate::output::{print_list, render_list};
use crate::session::{PollResult, Session, WaitOutcome};
use crate::{followers, standby_fallback};

/// Creates regions and prints them. With `--wait`, first waits until they are writable.
pub async fn create(session: &Session, create: CreateRegionsArgs) -> Result<(), Failure> {
    if create.followers > 0 {
        followers::check_replicas(session, create.followers).await?;
    }
    let request = CreateRegionsRequest {
        count: create.count,
        node_id: create.on,
        cluster_id: 0,
        reason: create.why.reason,
        group: create.group,
        followers: create.followers,
    };
    let admin = session.admin();
    let advice = "`metactl region list` shows what was created; look before you repeat it.";
    let regions = session.run_change(admin.create_regions(request), advice).await?;
    if let Some(pinned) = regions.iter().find(|region| region.pinned) {
        pin::print_pin_note(session, "--on", pinned.node_id);
    }
    let applied = regions.first().map_or(create.followers, |region| region.wanted_followers);
    let applied = followers::check_applied(create.followers, applied, "metactl region set REGION…");
    let mut created = CreatedRegions::new(regions);
    if !create.wait || applied.is_err() {
        return created.print(session).and(applied);
    }
    let waited = session.wait(async || created.poll(session).await).await;
    // Print even if the wait failed: the regions exist, and the user needs their ids.
    created.print(session)?;
    let unfinished = |exit: Exit, what: String| {
        let node = create.on.map(|node| format!(" --node {node}")).unwrap_or_default();
        let follow =
            format!("They exist and go on opening: `metactl region list{node}` shows how far they are.");
        Err(Failure::new(exit, what).with_advice(follow))
    };
    match waited? {
        WaitOutcome::Done(()) => Ok(()),
        WaitOutcome::TimedOut(so_far) => unfinished(
            Exit::TimedOut,
            format!("not all regions are writable within {}: {so_far}", session.limit()),
        ),
        WaitOutcome::Interrupted(so_far) => unfinished(Exit::Failed, format!("interrupted: {so_far}")),
    }
}

/// Renders the list of regions that match `filter`.
pub async fn list(session: &Session, filter: &RegionFilter) -> Result<String, Failure> {
    let RegionFilter { node, writer, group, .. } = filter;
    let mut list = standby_fallback::regions(session, *node).await?;
    if let Some(node) = node.filter(|_| list.regions.is_empty()) {
        check_node_exists(session, node).await?;
    }
    if !writer.is_empty() && list.regions.iter().any(|region| region.writer.is_empty()) {
        let why = "--writer needs a leader of this version: no other replica knows who writes";
        return Err(Failure::new(Exit::Unhealthy, why).with_advice("`metactl status` says who leads."));
    }
    list.regions.retain(|region| {
        (writer.is_empty() || writer.contains(&region.writer))
            && group.as_ref().is_none_or(|group| *group == region.group)
    });
    let rows: Vec<RegionRow> =
        list.regions.into_iter().map(|region| RegionRow::from_region(region, list.follower)).collect();
    render_list(&rows, session.format)
}

/// Fails if the datanode does not exist. This distinguishes a mistyped id from a datanode without regions.
async fn check_node_exists(session: &Session, node: u64) -> Result<(), Failure> {
    let nodes = standby_fallback::nodes(session).await?.nodes;
    if nodes.iter().any(|known| known.node_id == node && known.role == "datanode") {
        return Ok(());
    }
    Err(Failure::new(Exit::NotFound, format!("metasrv knows no datanode {node}"))
        .with_advice("`metactl node list` shows those that it knows."))
}

/// The last known state of the regions that one call created, by region id.
struct CreatedRegions(BTreeMap<u64, Region>);

impl CreatedRegions {
    fn new(regions: Vec<Region>) -> CreatedRegions {
        CreatedRegions(regions.into_iter().map(|region| (region.region_id, region)).collect())
    }

    /// Fetches the current state of the created regions, and checks whether all are writable.
    async fn poll(&mut self, session: &Session) -> Result<PollResult<()>, ClientError> {
        let regions = session.admin().list_regions(None).await?.regions;
        Ok(self.update(regions))
    }

    fn update(&mut self, regions: Vec<Region>) -> PollResult<()> {
        let mut writable = 0;
        for region in regions {
            if let Some(created) = self.0.get_mut(&region.region_id) {
                writable += usize::from(region.writable);
                *created = region;
            }
        }
        match self.0.len() {
            count if count == writable => PollResult::Ready(()),
            count => PollResult::Pending(format!("{writable} of {count} are writable")),
        }
    }

    fn print(self, session: &Session) -> Result<(), Failure> {
        let rows: Vec<RegionRow> =
            self.0.into_values().map(|region| RegionRow::from_region(region, None)).collect();
        print_list(&rows, session.format)
    }
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{FollowerView, RegionFollower};

    use super::*;
    use crate::cli::Format;
    use crate::output::{render_json, render_table};

    fn region(region_id: u64, writable: bool) -> Region {
        Region { region_id, writable, ..Region::default() }
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json = render_json(&RegionRow::from_region(region(7, true), None), Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"region_id":7,"cluster_id":0,"node_id":0,"node_addr":"","epoch":0,"writable":true,"#,
                r#""state":"","created_at":null,"reason":"","group":"","storage":"","failure":"","revision":null,"as_of_ms_ago":null,"writer":null,"pinned":false,"wanted_followers":0,"followers":[]}"#,
                "\n"
            ))
        );
        let view = FollowerView { revision: 7, as_of_ms_ago: 9 };
        let json = render_json(&RegionRow::from_region(region(7, false), Some(view)), Format::Jsonl).unwrap();
        assert!(
            json.contains(r#""writable":null"#) && json.contains(r#""revision":7,"as_of_ms_ago":9"#),
            "{json}"
        );
    }

    #[test]
    fn followers_have_a_column_only_if_a_listed_region_wants_some() {
        let failed = RegionFollower {
            node_id: 3,
            state: "failed".to_owned(),
            lag_ms: None,
            error: "no space".to_owned(),
        };
        let followed = Region { wanted_followers: 2, followers: vec![failed], ..region(8, true) };
        let rows = [region(7, true), followed].map(|region| RegionRow::from_region(region, None));
        assert!(!render_table(&rows[..1], Format::Wide, 0).contains("FOLLOWER"));
        let table = render_table(&rows, Format::Table, 0);
        assert!(table.contains("3 (failed), 1 unplaced") && !table.contains("no space"), "{table}");
        let cells = |line: usize| table.lines().nth(line).unwrap().split_whitespace().count();
        assert_eq!(cells(0), cells(1), "a region without followers has a dash:\n{table}");
        assert!(render_table(&rows, Format::Wide, 0).ends_with("datanode 3: no space\n"));
        let json = render_json(&rows[1], Format::Jsonl).unwrap();
        let expected = r#""wanted_followers":2,"followers":[{"node_id":3,"state":"failed","lag_ms":null,"error":"no space"}]}"#;
        assert!(json.trim_end().ends_with(expected), "{json}");
    }

    #[test]
    fn waiting_is_for_the_created_regions_and_no_others() {
        let mut created = CreatedRegions::new(vec![region(7, false), region(8, false)]);
        let look = created.update(vec![region(6, true), region(7, true), region(8, false)]);
        assert!(matches!(look, PollResult::Pending(so_far) if so_far == "1 of 2 are writable"));
        let look = created.update(vec![region(8, true)]);
        assert!(matches!(look, PollResult::Pending(_)), "a region that is not listed is not writable");
        let look = created.update(vec![region(7, true), region(8, true)]);
        assert!(matches!(look, PollResult::Ready(())));
        assert_eq!(created.0.keys().collect::<Vec<_>>(), [&7, &8]);
    }
}
