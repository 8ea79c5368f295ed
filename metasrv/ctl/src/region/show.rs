//! `metactl region show R`: shows one region, with the leader's one-sentence explanation of its state.
//!
//! The explanation names the region's datanode, so only that datanode's regions need to be listed. Without a
//! leader, the data comes from a standby and has no explanation.

use metasrv_client::{ClientError, RegionList};
use metasrv_proto::admin::{ExplainRegionResponse, FollowerView, KeyRange, Region};
use metasrv_report::region::format_range;
use metasrv_report::text::{cell, format_count, unless_zero};
use serde::Serialize;

use super::RegionRow;
use crate::exit::{Exit, Failure};
use crate::output::{render_pairs, render_value, row_details};
use crate::session::Session;
use crate::standby_fallback;

/// The output of `metactl region show`: a region and the leader's explanation of its state.
#[derive(Serialize)]
struct RegionPage {
    #[serde(flatten)]
    region: RegionRow,
    /// Health of the region's datanode: `alive`, `suspect` or `lost`. Null if no leader responded.
    node_health: Option<String>,
    /// One sentence that explains why the region stays on its datanode, or what it waits for. Null if no
    /// leader responded.
    verdict: Option<String>,
    /// Id of the migration that is running on the region. Null if there is none.
    procedure_id: Option<u64>,
    #[serde(skip)]
    range: Option<KeyRange>,
}

/// Renders the details of one region.
pub async fn show(session: &Session, region: u64) -> Result<String, Failure> {
    let (node, explained) = match session.operations_with_half_time().explain_region(region).await {
        Ok(explained) => (Some(explained.node_id), Some(explained)),
        Err(error) if standby_fallback::is_leader_unavailable(&error) => (None, None),
        Err(error) => return Err(not_found(region, error)),
    };
    let list = standby_fallback::regions(session, node).await?;
    let found = match find(list, region) {
        // The region moved between the two calls, so search all regions.
        None if node.is_some() => find(standby_fallback::regions(session, None).await?, region),
        found => found,
    };
    let found = found.ok_or_else(|| region_not_found(region, format!("there is no region {region}")))?;
    render_value(&RegionPage::new(found, explained), |page, now| page.render(now), session.format)
}

fn find(list: RegionList, region: u64) -> Option<(Region, Option<FollowerView>)> {
    let found = list.regions.into_iter().find(|found| found.region_id == region);
    found.map(|found| (found, list.follower))
}

impl RegionPage {
    fn new(
        (region, standby): (Region, Option<FollowerView>),
        explained: Option<ExplainRegionResponse>,
    ) -> RegionPage {
        let procedure_id = explained.as_ref().and_then(|explained| unless_zero(explained.procedure_id));
        let node_health = explained.as_ref().map(|explained| explained.node_health.clone());
        RegionPage {
            range: region.range.clone(),
            region: RegionRow::from_region(region, standby),
            node_health,
            verdict: explained.map(|explained| explained.verdict),
            procedure_id,
        }
    }

    fn render(&self, now_ms: u64) -> String {
        let or_dash = |text: &Option<String>| cell(text.as_deref().unwrap_or_default());
        let mut lines = row_details(&self.region, now_ms);
        if let Some(range) = &self.range {
            // A keyspace is the group of its regions. Its range takes one line instead of two columns.
            lines.retain(|(title, _)| *title != "TO");
            for (title, text) in &mut lines {
                match *title {
                    "GROUP" => *title = "KEYSPACE",
                    "FROM" => (*title, *text) = ("RANGE", format_range(range)),
                    _ => {}
                }
            }
        }
        lines.push(("NODE HEALTH", or_dash(&self.node_health)));
        lines.push(("PROCEDURE", format_count(self.procedure_id)));
        lines.push(("WHY HERE", or_dash(&self.verdict)));
        render_pairs(&lines)
    }
}

/// Converts a client error about a region into a failure, with advice if the region does not exist.
pub fn not_found(region: u64, error: ClientError) -> Failure {
    match error {
        ClientError::NotFound(why) => region_not_found(region, why),
        error => error.into(),
    }
}

fn region_not_found(region: u64, why: String) -> Failure {
    Failure::new(Exit::NotFound, why).with_advice(format!(
        "`metactl history region {region}` shows whether the region was dropped. `metactl region list` shows all regions."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::render_json;

    fn row() -> (Region, Option<FollowerView>) {
        let region = Region { region_id: 7, node_id: 3, group: "orders".to_owned(), ..Region::default() };
        (region, None)
    }

    fn explained() -> ExplainRegionResponse {
        ExplainRegionResponse {
            node_health: "alive".to_owned(),
            verdict: "datanode 3 holds its lease".to_owned(),
            ..ExplainRegionResponse::default()
        }
    }

    #[test]
    fn its_fields_are_those_of_the_list_and_three_more() {
        let json = render_json(&RegionPage::new(row(), Some(explained())), Format::Jsonl).unwrap();
        let more = r#""as_of_ms_ago":null,"writer":null,"pinned":false,"wanted_followers":0,"followers":[],"keyspace":null,"start":null,"end":null,"reads_per_second":null,"writes_per_second":null,"node_health":"alive","verdict":"datanode 3 holds its lease","procedure_id":null}"#;
        assert!(json.starts_with(r#"{"region_id":7,"#) && json.trim_end().ends_with(more), "{json}");
        let json = render_json(&RegionPage::new(row(), None), Format::Jsonl).unwrap();
        assert!(json.contains(r#""node_health":null,"verdict":null"#), "{json}");
    }

    #[test]
    fn a_page_has_a_line_for_each_of_them() {
        let page = RegionPage::new(row(), Some(explained())).render(0);
        for line in ["REGION       7\n", "GROUP        orders\n", "WHY HERE     datanode 3 holds its lease\n"]
        {
            assert!(page.contains(line), "{line} is missing:\n{page}");
        }
    }

    #[test]
    fn a_region_of_a_keyspace_shows_its_range() {
        let range = Some(KeyRange { start: b"g".to_vec(), end: b"n".to_vec(), ..KeyRange::default() });
        let page = RegionPage::new((Region { range, ..row().0 }, None), None).render(0);
        assert!(page.contains("KEYSPACE     orders\nRANGE        keys from g to n\n"), "{page}");
    }

    #[test]
    fn a_region_that_does_not_exist_may_have_been_dropped() {
        let failure = not_found(7, ClientError::NotFound("no region 7".to_owned()));
        assert_eq!(failure.exit, Exit::NotFound);
        assert!(failure.to_string().contains("metactl history region 7"), "{failure}");
        let failure = not_found(7, ClientError::Refused("no".to_owned()));
        assert_eq!(failure.exit, Exit::Refused);
    }
}
