//! `metactl region`: lists regions with their datanodes and writers, and creates, moves, unpins and drops
//! regions.

pub mod change;
pub mod loss;
pub mod pin;
pub mod retry;
pub mod show;

use std::collections::{BTreeMap, BTreeSet};

use metasrv_base::format::{format_count, unknown_name};
use metasrv_client::{ClientError, RegionList};
use metasrv_proto::admin::{CreateRegionsRequest, Region};
use metasrv_report::region::{RegionRow, UnwritableRow};

use crate::cli::{CreateRegionsArgs, Format, NodeArg, RegionFilter};
use crate::exit::{Exit, Failure};
use crate::node::datanode_not_found;
use crate::output::{print_list, print_stderr, print_warnings, render_list};
use crate::session::{PollResult, Session, WaitOutcome};
use crate::standby_fallback;

/// Creates regions and prints them. With `--wait`, first waits until they are writable.
pub async fn create(session: &Session, create: CreateRegionsArgs) -> Result<(), Failure> {
    let request = CreateRegionsRequest {
        count: create.count,
        node_id: create.on,
        cluster_id: 0,
        reason: create.why.reason,
        group: create.group,
        followers: create.followers,
    };
    let admin = session.admin();
    let advice = "Before you retry, run `metactl region list` to see whether the regions were created.";
    let regions = session.run_change(admin.create_regions(request), advice).await?;
    if let Some(pinned) = regions.iter().find(|region| region.pinned) {
        let ids: Vec<u64> = regions.iter().map(|region| region.region_id).collect();
        pin::print_pin_note_for(session, "--on", pinned.node_id, &ids);
    }
    let mut created = CreatedRegions::new(regions);
    if !create.wait {
        return created.print(session);
    }
    let waited = session.wait(async || created.poll(session).await).await;
    // Print even if the wait failed: the regions exist, and the user needs their ids.
    let count = created.0.len();
    created.print(session)?;
    let unfinished = |exit: Exit, what: String| {
        let node = create.on.map(|node| format!(" --node {node}")).unwrap_or_default();
        let follow = format!(
            "The regions exist and are still opening. `metactl region list{node}` shows their state."
        );
        Err(Failure::new(exit, what).with_advice(follow))
    };
    match waited? {
        WaitOutcome::Done(()) => {
            print_stderr(&match count {
                1 => "the region is writable".to_owned(),
                _ => format!("all {count} regions are writable"),
            });
            Ok(())
        }
        WaitOutcome::TimedOut(so_far) => unfinished(
            Exit::TimedOut,
            format!("the regions did not all become writable within {}: {so_far}", session.limit()),
        ),
        WaitOutcome::Interrupted(so_far) => unfinished(Exit::Failed, format!("interrupted: {so_far}")),
    }
}

/// Renders the list of regions that match `filter`.
pub async fn list(session: &Session, filter: &RegionFilter) -> Result<String, Failure> {
    let RegionFilter { node, writer, group, no_writer } = filter;
    let mut list = standby_fallback::regions(session, *node).await?;
    if let Some(node) = node.filter(|_| list.regions.is_empty()) {
        check_node_exists(session, node).await?;
    }
    if let Some(flag) = no_writer.then_some("--no-writer").or((!writer.is_empty()).then_some("--writer")) {
        check_writers_are_known(flag, &list)?;
    }
    if let Some(group) = group.as_ref().filter(|group| !list.regions.iter().any(|it| it.group == **group)) {
        // The group may have regions on other datanodes.
        let all = if node.is_some() { Some(standby_fallback::regions(session, None).await?) } else { None };
        print_warnings(unknown_group_warning(group, &all.as_ref().unwrap_or(&list).regions).as_slice());
    }
    list.regions.retain(|region| group.as_ref().is_none_or(|group| *group == region.group));
    let selected = list.regions.len();
    list.regions.retain(|region| {
        (writer.is_empty() || writer.contains(&region.writer)) && !(*no_writer && region.writable)
    });
    if *no_writer {
        if list.regions.is_empty() && selected > 0 && matches!(session.format, Format::Table | Format::Wide) {
            print_stderr("all regions are writable");
            return Ok(String::new());
        }
        // In key order, neighbouring ranges read as one.
        list.regions
            .sort_by_cached_key(|it| (it.group.clone(), it.range.as_ref().map(|range| range.start.clone())));
    }
    let rows: Vec<RegionRow> =
        list.regions.into_iter().map(|region| RegionRow::from_region(region, list.follower)).collect();
    if *no_writer && session.format == Format::Table {
        return render_list(&Vec::from_iter(rows.into_iter().map(UnwritableRow)), session.format);
    }
    render_list(&rows, session.format)
}

/// Fails if the replica that served the list does not know the regions' writers.
fn check_writers_are_known(flag: &str, list: &RegionList) -> Result<(), Failure> {
    if !list.regions.iter().any(|region| region.writer.is_empty()) {
        return Ok(());
    }
    let (why, advice) = match list.follower {
        Some(_) => ("no replica leads", "Run `metactl status` to see the cause and how to fix it."),
        None => (
            "the leader's version does not report them",
            "Run `metactl region list`, and read the column WRITABLE.",
        ),
    };
    Err(Failure::new(Exit::Unhealthy, format!("{flag} needs the regions' writers, but {why}"))
        .with_advice(advice))
}

/// Returns a warning that names the existing groups, if no region belongs to `group`.
fn unknown_group_warning(group: &str, regions: &[Region]) -> Option<String> {
    let groups: BTreeSet<&str> = regions.iter().map(|region| region.group.as_str()).collect();
    (!group.is_empty() && !groups.contains(group)).then(|| unknown_name("group", group, groups))
}

/// Fails if the datanode does not exist. This distinguishes a mistyped id from a datanode without regions.
async fn check_node_exists(session: &Session, node: u64) -> Result<(), Failure> {
    let nodes = standby_fallback::nodes(session).await?.nodes;
    if nodes.iter().any(|known| known.node_id == node && known.role == "datanode") {
        return Ok(());
    }
    Err(datanode_not_found(NodeArg { node, cluster: 0 }, &nodes))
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
            count => PollResult::Pending(format!("{writable} of {} writable", format_count(count, "region"))),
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
    use metasrv_proto::admin::{FollowerView, KeyRange, RegionFollower};

    use super::*;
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
                r#""state":"","created_at":null,"reason":"","group":"","storage":"","failure":"","revision":null,"as_of_ms_ago":null,"writer":null,"pinned":false,"wanted_followers":0,"followers":[],"#,
                r#""keyspace":null,"start":null,"end":null,"reads_per_second":null,"writes_per_second":null}"#,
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
        let expected = r#""wanted_followers":2,"followers":[{"node_id":3,"state":"failed","lag_ms":null,"error":"no space"}],"#;
        assert!(json.contains(expected), "{json}");
    }

    #[test]
    fn a_hash_range_without_a_writer_fits_in_80_columns() {
        let range = KeyRange { start: vec![0x40; 8], end: vec![0x80; 8], hashed: true, keyspace_id: 1 };
        let (group, writer) = ("orders".to_owned(), "unconfirmed".to_owned());
        let down = Region { range: Some(range), group, writer, ..region(7, false) };
        let table = render_table(&[UnwritableRow(RegionRow::from_region(down, None))], Format::Table, 0);
        assert!(table.contains("orders    0x4040404040404040  0x8080808080808080"), "{table}");
        assert!(table.lines().all(|line| line.len() <= 80), "{table}");
    }

    #[test]
    fn an_unknown_group_is_reported_with_those_that_exist() {
        let regions = ["users", "", "orders", "users"]
            .map(|group| Region { group: group.to_owned(), ..region(1, true) });
        assert_eq!(unknown_group_warning("orders", &regions), None);
        assert_eq!(unknown_group_warning("", &[]), None, "the empty label selects regions without a group");
        let warning = unknown_group_warning("ordres", &regions).unwrap();
        assert!(warning.contains("Did you mean orders?") && warning.ends_with("orders, users"), "{warning}");
    }

    #[test]
    fn waiting_is_for_the_created_regions_and_no_others() {
        let mut created = CreatedRegions::new(vec![region(7, false), region(8, false)]);
        let look = created.update(vec![region(6, true), region(7, true), region(8, false)]);
        assert!(matches!(look, PollResult::Pending(so_far) if so_far == "1 of 2 regions writable"));
        let look = created.update(vec![region(8, true)]);
        assert!(matches!(look, PollResult::Pending(_)), "a region that is not listed is not writable");
        let look = created.update(vec![region(7, true), region(8, true)]);
        assert!(matches!(look, PollResult::Ready(())));
        assert_eq!(created.0.keys().collect::<Vec<_>>(), [&7, &8]);
    }
}
