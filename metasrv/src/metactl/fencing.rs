//! `metactl fencing`: whether writes go on without metasrv.

use std::time::Duration;

use metasrv_proto::admin::{FencingRequest, FencingResponse};
use serde::Serialize;

use crate::cli::{FencingCommand, Format};
use crate::exit::Failure;
use crate::output::{facts, print, say, shown};
use crate::session::Session;
use crate::text::cell;

/// Whether a change was made, the answer tells.
const LOOK: &str = "`metactl fencing show` tells whether it was done.";

/// Maximum wait for the datanodes to confirm a change. A connected datanode needs up to four heartbeat intervals.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(8);

/// Interval between polls during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How it is.
#[derive(Serialize)]
struct FencingPage {
    /// off, begins, on, ends.
    state: String,
    term: u64,
    /// off: what keeps fencing from being switched on. Otherwise: datanodes that have not confirmed the change.
    waits_for: Vec<String>,
    /// Datanodes that stop writing when their leases expire, even while fencing is on.
    lease_bound_nodes: Vec<String>,
}

impl FencingPage {
    fn page(&self) -> String {
        let meaning = match self.state.as_str() {
            "off" => "off: regions are written to while their leases last",
            "on" if !self.lease_bound_nodes.is_empty() => {
                "on: without metasrv, writes go on except on the datanodes that need leases"
            }
            "on" => "on: regions are written to until their storage refuses it, also without metasrv",
            "ends" => "ends: it is off once every datanode goes by its leases again",
            other => other,
        };
        let list = |items: &[String]| if items.is_empty() { "-".to_owned() } else { cell(&items.join("; ")) };
        facts(&[
            ("FENCING", meaning.to_owned()),
            ("WAITS FOR", list(&self.waits_for)),
            ("NEED LEASES", list(&self.lease_bound_nodes)),
            ("TERM", self.term.to_string()),
        ])
    }
}

/// Shows it, or switches it.
pub async fn run(session: &Session, command: FencingCommand) -> Result<(), Failure> {
    let (on, reason) = match command {
        FencingCommand::Show => (None, String::new()),
        FencingCommand::On { why } => (Some(true), why.reason),
        FencingCommand::Off { why } => (Some(false), why.reason),
    };
    let operations = session.operations();
    let answer = operations.fencing(FencingRequest { on, reason });
    let FencingResponse { state, term, waits_for, lease_bound_nodes } = match on {
        None => answer.await?,
        Some(_) => await_confirmation(session, session.change(answer, LOOK).await?).await,
    };
    print(&text(&FencingPage { state, term, waits_for, lease_bound_nodes }, session.format)?)
}

/// Polls until all datanodes have applied a stored change, and returns the last state. A datanode that is away can delay that without
/// limit, so a timeout is only a warning.
async fn await_confirmation(session: &Session, mut latest: FencingResponse) -> FencingResponse {
    let poll = async {
        while !is_confirmed(&latest) {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok(response) = session.brief_operations().fencing(FencingRequest::default()).await {
                latest = response;
            }
        }
    };
    if tokio::time::timeout(CONFIRM_TIMEOUT.min(session.left()), poll).await.is_err() {
        say(
            "The change is stored, but not in force on every datanode yet: `metactl fencing show` follows it.",
        );
    }
    latest
}

fn is_confirmed(response: &FencingResponse) -> bool {
    response.state == "off" || (response.state == "on" && response.waits_for.is_empty())
}

fn text(page: &FencingPage, format: Format) -> Result<String, Failure> {
    shown(page, |page, _| page.page(), format)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::document;

    fn page(state: &str) -> FencingPage {
        let (waits_for, lease_bound_nodes) = (vec!["datanode 1 x".to_owned()], vec!["datanode-2".to_owned()]);
        FencingPage { state: state.to_owned(), term: 3, waits_for, lease_bound_nodes }
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let page = page("off");
        let expected =
            r#"{"state":"off","term":3,"waits_for":["datanode 1 x"],"lease_bound_nodes":["datanode-2"]}"#;
        assert_eq!(document(&page, Format::Jsonl), Ok(format!("{expected}\n")));
        assert!(page.page().contains("while their leases last") && page.page().contains("datanode 1 x"));
    }

    #[test]
    fn on_promises_nothing_for_datanodes_that_need_leases() {
        let text = page("on").page();
        assert!(text.contains("except on the datanodes") && text.contains("datanode-2"), "{text}");
    }
}
