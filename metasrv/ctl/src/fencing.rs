//! `metactl fencing`: shows or sets whether datanodes keep writing while metasrv is unavailable.

use std::time::Duration;

use metasrv_proto::admin::{FencingRequest, FencingResponse};
use metasrv_report::text::cell;
use serde::Serialize;

use crate::cli::{FencingCommand, Format};
use crate::exit::Failure;
use crate::output::{print, print_stderr, render_pairs, render_value};
use crate::session::Session;

/// Advice for when the outcome of a fencing change is unknown.
const VERIFY_ADVICE: &str = "`metactl fencing show` tells whether it was done.";

/// Maximum wait for the datanodes to confirm a change. A connected datanode needs up to four heartbeat intervals.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(8);

/// Interval between polls while waiting for the datanodes to confirm a change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The fencing state, as `metactl fencing` prints it.
#[derive(Serialize)]
struct FencingPage {
    /// One of `off`, `begins`, `on` and `ends`.
    state: String,
    term: u64,
    /// In state `off`, the obstacles to turning fencing on. Otherwise, the datanodes that have not confirmed
    /// the change.
    waits_for: Vec<String>,
    /// Datanodes that stop writing when their leases expire, even while fencing is on.
    lease_bound_nodes: Vec<String>,
}

impl FencingPage {
    fn render(&self) -> String {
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
        render_pairs(&[
            ("FENCING", meaning.to_owned()),
            ("WAITS FOR", list(&self.waits_for)),
            ("NEED LEASES", list(&self.lease_bound_nodes)),
            ("TERM", self.term.to_string()),
        ])
    }
}

/// Turns fencing on or off if requested, and prints its state.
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
        Some(_) => await_confirmation(session, session.run_change(answer, VERIFY_ADVICE).await?).await,
    };
    print(&render_state(&FencingPage { state, term, waits_for, lease_bound_nodes }, session.format)?)
}

/// Polls until all datanodes have applied a stored change, and returns the last state. An unreachable
/// datanode can delay that indefinitely, so a timeout is only a warning.
async fn await_confirmation(session: &Session, mut latest: FencingResponse) -> FencingResponse {
    let poll = async {
        while !is_confirmed(&latest) {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok(response) =
                session.operations_with_short_timeout().fencing(FencingRequest::default()).await
            {
                latest = response;
            }
        }
    };
    if tokio::time::timeout(CONFIRM_TIMEOUT.min(session.time_left()), poll).await.is_err() {
        print_stderr(
            "The change is stored, but not in force on every datanode yet: `metactl fencing show` follows it.",
        );
    }
    latest
}

fn is_confirmed(response: &FencingResponse) -> bool {
    response.state == "off" || (response.state == "on" && response.waits_for.is_empty())
}

fn render_state(page: &FencingPage, format: Format) -> Result<String, Failure> {
    render_value(page, |page, _| page.render(), format)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::render_json;

    fn page(state: &str) -> FencingPage {
        let (waits_for, lease_bound_nodes) = (vec!["datanode 1 x".to_owned()], vec!["datanode-2".to_owned()]);
        FencingPage { state: state.to_owned(), term: 3, waits_for, lease_bound_nodes }
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let page = page("off");
        let expected =
            r#"{"state":"off","term":3,"waits_for":["datanode 1 x"],"lease_bound_nodes":["datanode-2"]}"#;
        assert_eq!(render_json(&page, Format::Jsonl), Ok(format!("{expected}\n")));
        assert!(page.render().contains("while their leases last") && page.render().contains("datanode 1 x"));
    }

    #[test]
    fn on_promises_nothing_for_datanodes_that_need_leases() {
        let text = page("on").render();
        assert!(text.contains("except on the datanodes") && text.contains("datanode-2"), "{text}");
    }
}
