//! `metactl fencing`: whether writes go on without metasrv.

use metasrv_proto::admin::{FencingRequest, FencingResponse};
use serde::Serialize;

use crate::cli::{FencingCommand, Format};
use crate::exit::Failure;
use crate::output::{facts, print, shown};
use crate::session::Session;
use crate::text::cell;

/// Whether a change was made, the answer tells.
const LOOK: &str = "`metactl fencing show` tells whether it was done.";

/// How it is.
#[derive(Serialize)]
struct FencingPage {
    /// off, begins, on, ends.
    state: String,
    term: u64,
    /// What keeps it from being switched on, or datanodes that may write past their leases still.
    waits_for: Vec<String>,
}

impl FencingPage {
    fn page(&self) -> String {
        let meaning = match self.state.as_str() {
            "off" => "off: regions are written to while their leases last",
            "on" => "on: regions are written to until their storage refuses it, also without metasrv",
            "ends" => "ends: it is off once every datanode goes by its leases again",
            other => other,
        };
        let waits = if self.waits_for.is_empty() { "-".to_owned() } else { cell(&self.waits_for.join("; ")) };
        facts(&[("FENCING", meaning.to_owned()), ("WAITS FOR", waits), ("TERM", self.term.to_string())])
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
    let FencingResponse { state, term, waits_for, .. } = match on {
        None => answer.await?,
        Some(_) => session.change(answer, LOOK).await?,
    };
    print(&text(&FencingPage { state, term, waits_for }, session.format)?)
}

fn text(page: &FencingPage, format: Format) -> Result<String, Failure> {
    shown(page, |page, _| page.page(), format)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::document;

    #[test]
    fn the_names_of_its_fields_stay() {
        let page =
            FencingPage { state: "off".to_owned(), term: 3, waits_for: vec!["datanode 1 x".to_owned()] };
        let json = document(&page, Format::Jsonl);
        assert_eq!(json.as_deref(), Ok("{\"state\":\"off\",\"term\":3,\"waits_for\":[\"datanode 1 x\"]}\n"));
        assert!(page.page().contains("while their leases last") && page.page().contains("datanode 1 x"));
    }
}
