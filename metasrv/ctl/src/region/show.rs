//! `metactl region show R`: shows one region, with the leader's one-sentence explanation of its state.
//!
//! The explanation names the region's datanode, so only that datanode's regions need to be listed. Without a
//! leader, the data comes from a standby and has no explanation.

use metasrv_client::{ClientError, RegionList};
use metasrv_proto::admin::ExplainRegionResponse;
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
    /// The reason why the region stays on its datanode, or what it waits for. Null if no leader responded.
    verdict: Option<String>,
    /// Id of the procedure that is running on the region. Null if there is none.
    procedure_id: Option<u64>,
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
    let found = found.ok_or_else(|| region_not_found(region, format!("metasrv knows no region {region}")))?;
    render_value(&RegionPage::new(found, explained), |page, now| page.render(now), session.format)
}

fn find(list: RegionList, region: u64) -> Option<RegionRow> {
    let found = list.regions.into_iter().find(|found| found.region_id == region);
    found.map(|found| RegionRow::from_region(found, list.follower))
}

impl RegionPage {
    fn new(region: RegionRow, explained: Option<ExplainRegionResponse>) -> RegionPage {
        let procedure_id = explained.as_ref().and_then(|explained| unless_zero(explained.procedure_id));
        let node_health = explained.as_ref().map(|explained| explained.node_health.clone());
        RegionPage {
            region,
            node_health,
            verdict: explained.map(|explained| explained.verdict),
            procedure_id,
        }
    }

    fn render(&self, now_ms: u64) -> String {
        let or_dash = |text: &Option<String>| cell(text.as_deref().unwrap_or_default());
        let mut lines = row_details(&self.region, now_ms);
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
        "`metactl region list` shows those that there are; `metactl history region {region}` whether it was dropped."
    ))
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::Region;

    use super::*;
    use crate::cli::Format;
    use crate::output::render_json;

    fn row() -> RegionRow {
        let region = Region { region_id: 7, node_id: 3, group: "orders".to_owned(), ..Region::default() };
        RegionRow::from_region(region, None)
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
        let more = r#""as_of_ms_ago":null,"writer":null,"pinned":false,"wanted_followers":0,"followers":[],"node_health":"alive","verdict":"datanode 3 holds its lease","procedure_id":null}"#;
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
    fn a_region_that_does_not_exist_may_have_been_dropped() {
        let failure = not_found(7, ClientError::NotFound("no region 7".to_owned()));
        assert_eq!(failure.exit, Exit::NotFound);
        assert!(failure.to_string().contains("metactl history region 7"), "{failure}");
        let failure = not_found(7, ClientError::Refused("no".to_owned()));
        assert_eq!(failure.exit, Exit::Refused);
    }
}
