//! `metactl fencing`: shows or sets whether datanodes keep writing while metasrv is unavailable.

use std::time::Duration;

use metasrv_proto::admin::{FencingRequest, FencingResponse};
use metasrv_report::fencing::{ENABLE_COMMAND, describe_gain};
use metasrv_report::text::cell;
use serde::Serialize;

use crate::cli::{FencingCommand, Format};
use crate::exit::{Exit, Failure};
use crate::output::{print, print_stderr, render_pairs, render_value};
use crate::session::Session;

/// Advice for when the outcome of a fencing change is unknown.
const VERIFY_ADVICE: &str = "Run `metactl fencing show` to see whether the change was stored.";

/// Maximum wait for the datanodes to confirm a change. A connected datanode needs up to four heartbeat intervals.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(8);

/// Interval between polls while waiting for the datanodes to confirm a change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The fencing state, as `metactl fencing` prints it.
#[derive(Serialize)]
struct FencingPage {
    /// The state of fencing mode: `off`, `begins` (being switched on), `on`, or `ends` (being switched off).
    /// The state stays `ends` until every datanode has confirmed that it will stop writing when its leases
    /// expire.
    state: String,
    /// The leader's term, a number that increases with each election.
    term: u64,
    /// In the state `off`, the reasons why fencing mode cannot be switched on. In the other states, the
    /// datanodes that have not yet confirmed the change of mode.
    waits_for: Vec<String>,
    /// Datanodes that stop writing when their leases expire, even while fencing mode is on.
    lease_bound_nodes: Vec<String>,
    /// Ids of the storages that do not fence. Their regions keep the lease rules while fencing mode is on.
    exempt_storages: Vec<String>,
}

/// The output of a dry run. The JSON field names are stable.
#[derive(Serialize)]
struct FencingPlan {
    /// Always true.
    dry_run: bool,
    /// A description of the change that the command would make.
    would: String,
}

impl From<FencingResponse> for FencingPage {
    fn from(response: FencingResponse) -> FencingPage {
        let FencingResponse { state, term, waits_for, lease_bound_nodes, exempt_storages } = response;
        FencingPage { state, term, waits_for, lease_bound_nodes, exempt_storages }
    }
}

impl FencingPage {
    fn render(&self) -> String {
        let meaning = match self.state.as_str() {
            "off" => "off: a datanode stops writing when its leases expire, as when metasrv or etcd is down",
            "begins" => "begins: the leader is switching fencing mode on",
            "on" if !self.lease_bound_nodes.is_empty() || !self.exempt_storages.is_empty() => {
                "on: writes continue while metasrv or etcd is down, except on the datanodes that need leases"
            }
            "on" => {
                "on: writes continue while metasrv or etcd is down, and the storage rejects replaced writers"
            }
            "ends" => "ends: fencing mode will be off once every datanode obeys its leases again",
            other => other,
        };
        let list = |items: &[String]| if items.is_empty() { "-".to_owned() } else { cell(&items.join("; ")) };
        let storages = self.exempt_storages.iter().map(|id| format!("storage {id}"));
        let need_leases: Vec<String> = storages.chain(self.lease_bound_nodes.iter().cloned()).collect();
        render_pairs(&[
            ("FENCING", meaning.to_owned()),
            ("WAITS FOR", list(&self.waits_for)),
            ("NEED LEASES", list(&need_leases)),
            ("TERM", self.term.to_string()),
        ])
    }

    /// Describes the effect of switching fencing mode on or off, as a phrase to follow "This would".
    fn describe_switch(&self, on: bool) -> Result<String, Failure> {
        let effect = match (self.state.as_str(), on) {
            ("off", true) if !self.waits_for.is_empty() => {
                let why = format!("this would be refused: {}", cell(&self.waits_for.join("; ")));
                return Err(Failure::new(Exit::Refused, why));
            }
            ("off", true) => {
                "switch fencing mode on: writes would continue while metasrv or etcd is down, on each storage \
                 that fences"
            }
            // In this state the response lists the datanodes that delay the end, and not the obstacles.
            ("ends", true) => "switch fencing mode on again, if every datanode that has regions is connected",
            (_, true) => "leave fencing mode on",
            ("on", false) => "switch fencing mode off: datanodes would stop writing when their leases expire",
            ("begins", false) => "have no effect, because the leader is still switching fencing mode on",
            ("ends", false) => "have no effect, because fencing mode is already being switched off",
            (_, false) => "leave fencing mode off",
        };
        Ok(effect.to_owned())
    }
}

/// Turns fencing on or off if requested, and prints its state.
pub async fn run(session: &Session, command: FencingCommand) -> Result<(), Failure> {
    let (on, reason) = match command {
        FencingCommand::Show => (None, String::new()),
        FencingCommand::On { why, .. } => (Some(true), why.reason),
        FencingCommand::Off { why, .. } => (Some(false), why.reason),
    };
    let operations = session.operations();
    let answer = operations.fencing(FencingRequest { on, reason });
    let response = match on {
        None => answer.await?,
        Some(_) => await_confirmation(session, session.run_change(answer, VERIFY_ADVICE).await?).await,
    };
    let page = FencingPage::from(response);
    print(&render_state(&page, session.format)?)?;
    let is_text = matches!(session.format, Format::Table | Format::Wide);
    if on.is_none() && is_text && page.state == "off" && page.waits_for.is_empty() {
        print(&describe_offer(session).await.unwrap_or_default())?;
    }
    Ok(())
}

/// Describes what fencing mode would gain. Returns `None` unless the leader reports that it is available.
async fn describe_offer(session: &Session) -> Option<String> {
    let statuses = session.admin_with_half_time().status().await;
    let summary =
        statuses.into_iter().find_map(|(_, status)| status.ok()?.fencing.filter(|it| it.available))?;
    Some(format!("\n{}\nTo switch it on, run: {ENABLE_COMMAND}\n", describe_gain(summary.lease_ms)))
}

/// Prints what switching fencing mode on or off would do. Only reads the state.
pub async fn plan(session: &Session, on: bool) -> Result<(), Failure> {
    let page = FencingPage::from(session.operations().fencing(FencingRequest::default()).await?);
    let plan = FencingPlan { dry_run: true, would: page.describe_switch(on)? };
    let render = |plan: &FencingPlan, _| format!("This would {}. Nothing was changed.\n", plan.would);
    print(&render_value(&plan, render, session.format)?)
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
            "The change is stored, but some datanodes have not applied it yet. Run `metactl fencing \
             show` to see which.",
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
        FencingPage {
            state: state.to_owned(),
            term: 3,
            waits_for,
            lease_bound_nodes,
            exempt_storages: Vec::new(),
        }
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let page = page("off");
        let expected = r#"{"state":"off","term":3,"waits_for":["datanode 1 x"],"lease_bound_nodes":["datanode-2"],"exempt_storages":[]}"#;
        assert_eq!(render_json(&page, Format::Jsonl), Ok(format!("{expected}\n")));
        assert!(page.render().contains("when its leases expire") && page.render().contains("datanode 1 x"));
    }

    #[test]
    fn a_dry_run_is_refused_only_by_an_obstacle() {
        let refusal = page("off").describe_switch(true).unwrap_err();
        assert!(refusal.exit == Exit::Refused && refusal.to_string().contains("datanode 1 x"), "{refusal}");
        let free = FencingPage { waits_for: Vec::new(), ..page("off") };
        assert!(free.describe_switch(true).unwrap().starts_with("switch fencing mode on:"));
        assert_eq!(page("off").describe_switch(false).unwrap(), "leave fencing mode off");
        assert_eq!(page("on").describe_switch(true).unwrap(), "leave fencing mode on");
        assert!(page("on").describe_switch(false).unwrap().starts_with("switch fencing mode off:"));
    }

    #[test]
    fn on_promises_nothing_for_datanodes_that_need_leases() {
        let text = page("on").render();
        assert!(text.contains("except on the datanodes") && text.contains("datanode-2"), "{text}");
    }
}
