//! `metactl why region R`: explains where a region is, why it is there, and how placement rates the other
//! datanodes.

use metasrv_report::region::RegionExplanation;

use crate::exit::Failure;
use crate::output::{print, render_value};
use crate::region::show::not_found;
use crate::session::Session;

/// Prints the leader's explanation of a region's state and placement.
pub async fn region(session: &Session, region: u64) -> Result<(), Failure> {
    let answer = session.operations().explain_region(region).await;
    let explanation = RegionExplanation::from(answer.map_err(|error| not_found(region, error))?);
    let format = session.format;
    print(&render_value(&explanation, |explanation, now| explanation.render(format, now), format)?)
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::{Event, ExplainRegionResponse, PlacementOpinion, RegionFollower};

    use super::*;
    use crate::cli::Format;
    use crate::output::render_json;

    fn explanation() -> RegionExplanation {
        let opinion = |node_id, outcome: &str, why: &str| PlacementOpinion {
            node_id,
            outcome: outcome.to_owned(),
            why: why.to_owned(),
            regions: 5,
        };
        RegionExplanation::from(ExplainRegionResponse {
            region_id: 7,
            node_id: 3,
            epoch: 2,
            node_health: "alive".to_owned(),
            verdict: "datanode 3 holds its lease".to_owned(),
            pinned: true,
            wanted_followers: 1,
            followers: vec![RegionFollower { node_id: 1, state: "loading".to_owned(), ..Default::default() }],
            placement: vec![opinion(1, "best", "fewest regions"), opinion(2, "excluded", "it is cordoned")],
            events: vec![Event { kind: "region_created".to_owned(), region_id: 7, ..Event::default() }],
            ..ExplainRegionResponse::default()
        })
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json = render_json(&explanation(), Format::Jsonl).unwrap();
        let expected = concat!(
            r#"{"region_id":7,"cluster_id":0,"node_id":3,"epoch":2,"group":"","node_health":"alive","#,
            r#""verdict":"datanode 3 holds its lease","procedure_id":null,"#,
            r#""placement":[{"node_id":1,"outcome":"best","why":"fewest regions","regions":5},"#,
        );
        assert!(json.starts_with(expected), "{json}");
        assert!(json.contains(r#""events":[{"id":0,"#), "{json}");
    }

    #[test]
    fn a_page_says_what_holds_it_and_why_each_other_node_does_not() {
        let page = explanation().render(Format::Table, 0);
        for part in [
            "3, alive",
            "FOLLOWERS  1 (loading)",
            "yes, until `metactl region unpin 7`",
            "datanode 3 holds its lease",
            "2     5        excluded",
            "it is cordoned",
            "region_created",
        ] {
            assert!(page.contains(part), "{part} is missing:\n{page}");
        }
    }
}
