//! `metactl history region R`: shows which datanodes held a region and when, or with `--at T` the holder at
//! one time.
//!
//! A tenure starts with an event that names a holder, and ends with the next such event. Holding a region
//! means that the route named the datanode, not that the datanode could write throughout. Times come from the
//! leaders' clocks, but the order comes from event ids. The event log is bounded, so a region's oldest event
//! may be a move. The previous holder is then known, but the start of its tenure is not.

use metasrv_base::clock::wall_clock_ms;
use metasrv_proto::admin::ListEventsRequest;
use metasrv_report::tenure::{current_tenure, tenure_at, tenures};
use metasrv_report::text::Timestamp;

use crate::exit::{Exit, Failure};
use crate::output::{print_list, print_one};
use crate::session::Session;

/// Number of events to request: the most that the leader returns in one call.
const MAX_EVENTS: u32 = 10_000;

/// Prints all tenures of a region, or only the one at `at_ms`.
pub async fn region(session: &Session, region: u64, at_ms: Option<u64>) -> Result<(), Failure> {
    let request = ListEventsRequest { region_id: region, limit: MAX_EVENTS, ..Default::default() };
    let events = session.operations().events(request).await?;
    let latest = events.iter().map(|event| event.at_ms).max().unwrap_or_default();
    if let Some(at_ms) = at_ms {
        reject_future_time(at_ms, latest, wall_clock_ms())?;
    }
    let mut tenures = tenures(region, &events);
    if tenures.is_empty() {
        tenures.push(current_tenure(&session.operations().explain_region(region).await?));
    }
    match at_ms {
        None => print_list(&tenures, session.format),
        Some(at_ms) => print_one(
            &tenure_at(&tenures, at_ms).map_err(|why| no_holder(region, at_ms, &why))?,
            session.format,
        ),
    }
}

/// Rejects a time in the future. A time up to the latest event counts as past, even if the local clock is
/// behind.
fn reject_future_time(at_ms: u64, latest_event_ms: u64, now_ms: u64) -> Result<(), Failure> {
    if at_ms <= now_ms.max(latest_event_ms) {
        return Ok(());
    }
    let (at, now) = (Timestamp(at_ms).format_exact(), Timestamp(now_ms).format_exact());
    Err(Failure::new(Exit::Usage, format!("--at {at} is in the future: the time on this machine is {now}"))
        .with_advice(
            "A time without an offset is local, unless it has both a date and seconds: then it is UTC.",
        ))
}

fn no_holder(region: u64, at_ms: u64, why: &str) -> Failure {
    let what = format!("no datanode held region {region} at {}: {why}", Timestamp(at_ms).format_exact());
    Failure::new(Exit::NotFound, what)
        .with_advice(format!("`metactl history region {region}` shows all recorded periods."))
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::Event;
    use metasrv_report::tenure::Tenure;

    use super::*;
    use crate::cli::Format;
    use crate::output::render_json;

    fn event(at_ms: u64, kind: &str, from_node_id: u64, node_id: u64, epoch: u64) -> Event {
        Event { at_ms, kind: kind.to_owned(), region_id: 7, from_node_id, node_id, epoch, ..Event::default() }
    }

    fn life() -> Vec<Event> {
        vec![
            event(100, "region_created", 0, 1, 1),
            event(150, "migration_begun", 1, 2, 1),
            event(200, "region_migrated", 1, 2, 2),
            event(210, "migration_done", 1, 2, 2),
            Event { region_id: 8, ..event(250, "region_dropped", 0, 0, 0) },
            event(300, "region_failed_over", 2, 3, 3),
            event(400, "region_dropped", 3, 0, 3),
        ]
    }

    fn holders(tenures: &[Tenure]) -> Vec<(u64, u64, u64)> {
        tenures.iter().map(|tenure| (tenure.node_id, tenure.from.0, tenure.until.0)).collect()
    }

    #[test]
    fn a_tenure_lasts_from_one_change_of_holder_to_the_next() {
        let all = tenures(7, &life());
        assert_eq!(holders(&all), [(1, 100, 200), (2, 200, 300), (3, 300, 400)]);
        assert_eq!(all[1].epoch, Some(2));
        assert_eq!(holders(&tenures(7, &life()[..6])).last(), Some(&(3, 300, 0)), "it holds it now");
    }

    /// Checks the holder at the boundaries of each tenure, with a complete and with a trimmed event log.
    #[test]
    fn who_held_it_at_a_time_and_why_nobody_did() {
        let all = tenures(7, &life());
        let holder = |tenures: &[Tenure], at_ms| tenure_at(tenures, at_ms).map(|tenure| tenure.node_id);
        for (at_ms, node) in [(100, 1), (199, 1), (200, 2), (299, 2), (300, 3), (399, 3)] {
            assert_eq!(holder(&all, at_ms), Ok(node), "at {at_ms}");
        }
        assert!(holder(&all, 99).is_err_and(|why| why.contains("created")));
        assert!(holder(&all, 400).is_err_and(|why| why.contains("dropped")));
        let trimmed = tenures(7, &life()[2..]);
        assert_eq!(holders(&trimmed)[0], (1, 0, 200), "who held it before the history begins is known");
        assert_eq!(holder(&trimmed, 1), Ok(1));
        assert_eq!(holder(&[], 1), Err("the event log has no record of the region".to_owned()));
    }

    /// Checks that a future time is rejected, and that the error shows the local clock.
    #[test]
    fn the_future_is_refused() {
        assert!(reject_future_time(100, 50, 100).is_ok());
        assert!(
            reject_future_time(150, 150, 100).is_ok(),
            "it has been by the clock of the leader that wrote it"
        );
        let failure = reject_future_time(1_700_000_000_001, 50, 1_700_000_000_000).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        let now = Timestamp(1_700_000_000_000).format_exact();
        assert!(failure.to_string().contains(&format!("the time on this machine is {now}")), "{failure}");
    }

    #[test]
    fn a_raised_epoch_after_the_beginning_is_forgotten_stays_on_its_node() {
        let all = tenures(7, &[event(200, "region_epoch_raised", 0, 1, 2)]);
        assert_eq!(holders(&all), [(1, 0, 200), (1, 200, 0)]);
    }

    /// Checks that a split and a merge each start a tenure with the new epoch.
    #[test]
    fn other_keys_begin_a_tenure() {
        let all = tenures(
            7,
            &[
                event(100, "region_created", 0, 1, 1),
                event(200, "region_split", 0, 1, 2),
                event(300, "region_merged", 0, 1, 4),
            ],
        );
        assert_eq!(holders(&all), [(1, 100, 200), (1, 200, 300), (1, 300, 0)]);
        assert_eq!(all.iter().filter_map(|tenure| tenure.epoch).collect::<Vec<_>>(), [1, 2, 4]);
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let first = tenures(7, &life()).remove(0);
        let json = render_json(&first, Format::Jsonl);
        assert_eq!(
            json.as_deref(),
            Ok(concat!(
                r#"{"region_id":7,"node_id":1,"epoch":1,"from":"1970-01-01T00:00:00.100Z","#,
                r#""until":"1970-01-01T00:00:00.200Z","began_with":"region_created","term":0,"#,
                r#""procedure_id":null,"why":""}"#,
                "\n"
            ))
        );
        let failure = no_holder(7, 1_700_000_000_000, "it was dropped");
        assert_eq!(failure.exit, Exit::NotFound);
        assert!(
            failure.to_string().contains(&format!(
                "region 7 at {}: it was dropped",
                Timestamp(1_700_000_000_000).format_exact()
            )),
            "{failure}"
        );
    }
}
