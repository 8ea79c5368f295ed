//! Generates the table of `docs/reference/events.md` from the doc comments of the event kinds.

use metasrv_base::event_kind::EventKind;

use super::{check_generated, table};

#[test]
fn the_events_page_matches_the_code() {
    let mut kinds = EventKind::KNOWN.to_vec();
    kinds.sort_by(|a, b| a.as_str().cmp(b.as_str()));
    let rows = kinds.iter().map(|kind| [format!("`{}`", kind.as_str()), kind.description().to_owned()]);
    check_generated("docs/reference/events.md", "kinds", &table(["kind", "meaning"], rows));
}
