//! `metactl procedure list`, `show` and `cancel`, and waiting for a procedure to finish.
//!
//! A finished procedure is no longer listed. Its outcome is read from its last event, which is written in the
//! transaction that ends the procedure. Ctrl-C stops the wait but not the procedure, and prints how to follow
//! or cancel it.

use metasrv_base::event_kind::EventKind;
use metasrv_base::format::unknown_id;
use metasrv_client::ClientError;
use metasrv_proto::admin::{CancelProcedureRequest, Event, ListEventsRequest, ProcedureView};
use metasrv_report::procedure::{ProcedureRow, describe_progress};
use metasrv_report::text::cell;
use serde::Serialize;

use crate::cli::{NodeArg, ReasonArg};
use crate::exit::{Exit, Failure};
use crate::output::{
    Column, Row, Visibility, print_one, print_stderr, render_list, render_pairs, render_table, render_value,
    row_details,
};
use crate::session::{PollResult, Session, WaitOutcome};

/// The result of `metactl procedure cancel`.
#[derive(Serialize)]
struct CancelRow {
    /// Id of the procedure, which is a migration or a drain.
    procedure_id: u64,
    /// Always true. A cancelled migration keeps running until it is rolled back.
    cancelling: bool,
}

impl Row for CancelRow {
    const COLUMNS: &'static [Column<CancelRow>] = &[
        Column {
            title: "PROCEDURE",
            visibility: Visibility::Always,
            cell: |row, _| row.procedure_id.to_string(),
        },
        Column { title: "CANCELLING", visibility: Visibility::Always, cell: |_, _| "yes".to_owned() },
    ];
}

/// Renders the list of running procedures.
pub async fn list(session: &Session) -> Result<String, Failure> {
    let procedures = session.operations().procedures().await?.procedures;
    let rows: Vec<ProcedureRow> = procedures.into_iter().map(ProcedureRow::from).collect();
    render_list(&rows, session.format)
}

/// Renders the details of one running procedure.
pub async fn show(session: &Session, id: u64) -> Result<String, Failure> {
    let procedures = session.operations().procedures().await?.procedures;
    let found = find_running(&procedures, id)?.clone();
    let format = session.format;
    let text = |row: &ProcedureRow, now| {
        let mut text = render_pairs(&row_details(row, now));
        if !row.stuck.is_empty() {
            text.push('\n');
            text.push_str(&render_table(&row.stuck, format, now));
        }
        text
    };
    render_value(&ProcedureRow::from(found), text, format)
}

/// Returns the procedure with this id. The error lists the procedures that are running.
pub fn find_running(running: &[ProcedureView], id: u64) -> Result<&ProcedureView, Failure> {
    running.iter().find(|view| view.id == id).ok_or_else(|| {
        Failure::new(Exit::NotFound, unknown_id("running procedure", id, running.iter().map(|view| view.id)))
            .with_advice("`metactl events` shows the procedures that have ended.")
    })
}

/// Requests the cancellation of a running procedure.
pub async fn cancel(session: &Session, id: u64, why: ReasonArg) -> Result<(), Failure> {
    let operations = session.operations();
    let request = CancelProcedureRequest { id, reason: why.reason };
    let advice = "`metactl procedure list` shows whether the procedure is still running.";
    let running = session.operations_with_short_timeout().procedures().await.unwrap_or_default().procedures;
    session.run_change(operations.cancel_procedure(request), advice).await?;
    if let Some(drain) = running.iter().find(|view| view.id == id && view.kind == "drain") {
        let which = NodeArg { node: drain.from_node, cluster: drain.cluster_id };
        print_stderr(&format!(
            "datanode {} is still cordoned. To place regions on it again, run `metactl node uncordon {which}`",
            which.node
        ));
    }
    print_one(&CancelRow { procedure_id: id, cancelling: true }, session.format)
}

/// Identifies a procedure that a command waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProcedureRef {
    /// The migration of `region`, with its procedure id.
    Migration { id: u64, region: u64 },
    /// The drain of a datanode, with its procedure id.
    Drain { id: u64 },
}

/// The outcome of a finished procedure.
enum ProcedureOutcome {
    /// The procedure committed its routes. The text is empty, or explains why the target does not lead the
    /// region.
    Done(String),
    /// The procedure was cancelled or failed. The text is the reason.
    RolledBack(String),
    /// The event log no longer has the procedure's last event.
    Unknown,
}

impl ProcedureRef {
    fn id(self) -> u64 {
        match self {
            ProcedureRef::Migration { id, .. } | ProcedureRef::Drain { id } => id,
        }
    }

    fn name(self) -> String {
        match self {
            ProcedureRef::Migration { id, region } => {
                format!("the migration of region {region} (procedure {id})")
            }
            ProcedureRef::Drain { id } => format!("the drain (procedure {id})"),
        }
    }

    /// Returns advice on how to follow or cancel the procedure.
    pub fn advice(self) -> String {
        let id = self.id();
        format!(
            "Follow it with `metactl procedure show {id} --watch`, or cancel it with `metactl procedure cancel {id}`."
        )
    }

    /// Returns a request that covers the procedure's last event. A drain needs no filter, because its end is
    /// among the latest events.
    fn events_request(self) -> ListEventsRequest {
        match self {
            ProcedureRef::Migration { region, .. } => {
                ListEventsRequest { region_id: region, ..Default::default() }
            }
            ProcedureRef::Drain { .. } => ListEventsRequest::default(),
        }
    }

    fn outcome(self, events: &[Event]) -> ProcedureOutcome {
        let mine = events.iter().rev().filter(|event| event.procedure_id == self.id());
        mine.filter_map(|event| match EventKind::from(event.kind.as_str()) {
            EventKind::MigrationDone => Some(ProcedureOutcome::Done(event.why.clone())),
            EventKind::DrainDone => Some(ProcedureOutcome::Done(String::new())),
            EventKind::MigrationUndone | EventKind::DrainCancelled => {
                Some(ProcedureOutcome::RolledBack(event.why.clone()))
            }
            _ => None,
        })
        .next()
        .unwrap_or(ProcedureOutcome::Unknown)
    }
}

/// Waits until the procedure has ended, and prints its progress. If a migration's target does not lead the
/// region, returns the reason.
///
/// # Errors
/// `Exit::Failed` if the procedure was rolled back, and `Exit::TimedOut` if it is still running at the
/// deadline.
pub async fn wait_for_end(session: &Session, work: ProcedureRef) -> Result<Option<String>, Failure> {
    let still_running = |exit: Exit, what: String| Err(Failure::new(exit, what).with_advice(work.advice()));
    match session.wait(async || poll_for_end(session, work).await).await? {
        WaitOutcome::Done(ProcedureOutcome::Done(why)) => Ok(Some(why).filter(|why| !why.is_empty())),
        WaitOutcome::Done(ProcedureOutcome::RolledBack(why)) => {
            let why = if why.is_empty() { "no reason was recorded".to_owned() } else { cell(&why) };
            Err(Failure::new(Exit::Failed, format!("{} was cancelled or failed: {why}", work.name())))
        }
        WaitOutcome::Done(ProcedureOutcome::Unknown) => Err(Failure::new(
            Exit::Failed,
            format!("{} has ended, but the event log no longer has its outcome", work.name()),
        )
        .with_advice("`metactl region list` shows where the regions are.")),
        WaitOutcome::TimedOut(so_far) => still_running(
            Exit::TimedOut,
            format!("{} is still running after {}: {so_far}", work.name(), session.limit()),
        ),
        WaitOutcome::Interrupted(so_far) => still_running(
            Exit::Failed,
            format!("interrupted, but {} is still running: {so_far}", work.name()),
        ),
    }
}

/// Waits until `poll` reports that the regions which a procedure has moved are writable.
///
/// # Errors
/// `Exit::TimedOut` if the regions are not writable at the deadline.
pub async fn wait_for_writers<T>(
    session: &Session,
    work: ProcedureRef,
    poll: impl AsyncFnMut() -> Result<PollResult<T>, ClientError>,
) -> Result<T, Failure> {
    let (exit, so_far) = match session.wait(poll).await? {
        WaitOutcome::Done(found) => return Ok(found),
        WaitOutcome::TimedOut(so_far) => (Exit::TimedOut, format!("after {}, {so_far}", session.limit())),
        WaitOutcome::Interrupted(so_far) => (Exit::Failed, format!("waiting was interrupted: {so_far}")),
    };
    Err(Failure::new(exit, format!("{} has ended, but {so_far}", work.name()))
        .with_advice("`metactl status` shows the cause and how to fix it."))
}

async fn poll_for_end(
    session: &Session,
    work: ProcedureRef,
) -> Result<PollResult<ProcedureOutcome>, ClientError> {
    let operations = session.operations_for_poll();
    let running = operations.procedures().await?.procedures;
    if let Some(view) = running.iter().find(|view| view.id == work.id()) {
        return Ok(PollResult::Pending(describe_progress(view)));
    }
    Ok(PollResult::Ready(work.outcome(&operations.events(work.events_request()).await?)))
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::StuckRegion;

    use super::*;
    use crate::cli::Format;
    use crate::output::render_json;

    fn drain() -> ProcedureView {
        ProcedureView {
            id: 9,
            kind: "drain".to_owned(),
            from_node: 3,
            state: "moving".to_owned(),
            done: 12,
            left: 38,
            in_flight: 2,
            eta_ms: Some(21_000),
            ..ProcedureView::default()
        }
    }

    #[test]
    fn the_names_of_its_fields_stay() {
        let json = |view| render_json(&ProcedureRow::from(view), Format::Jsonl);
        assert_eq!(
            json(drain()).as_deref(),
            Ok(concat!(
                r#"{"procedure_id":9,"kind":"drain","cluster_id":0,"region_id":null,"from_node_id":3,"#,
                r#""to_node_id":null,"state":"moving","started_at":null,"reason":"","drain_id":null,"#,
                r#""done":12,"left":38,"in_flight":2,"eta_ms":21000,"stuck":[],"last_error":null}"#,
                "\n"
            ))
        );
        let migration = ProcedureView { kind: "migration".to_owned(), region_id: 7, ..drain() };
        let json = json(migration).unwrap();
        assert!(json.contains(r#""region_id":7"#) && json.contains(r#""done":null,"left":null"#), "{json}");
        let cancelled = render_json(&CancelRow { procedure_id: 9, cancelling: true }, Format::Jsonl);
        assert_eq!(cancelled.as_deref(), Ok("{\"procedure_id\":9,\"cancelling\":true}\n"));
    }

    #[test]
    fn progress_says_how_many_how_long_and_what_waits() {
        assert_eq!(describe_progress(&drain()), "12 of 50 regions moved, 2 moving, about 25s left");
        let stuck = vec![StuckRegion { region_id: 8, why: "no node may take it".to_owned() }];
        let waiting = describe_progress(&ProcedureView { stuck, eta_ms: None, ..drain() });
        assert_eq!(waiting, "12 of 50 regions moved, 2 moving, 1 blocked (region 8: no node may take it)");
    }

    #[test]
    fn progress_of_a_migration_includes_its_last_error() {
        let (state, last_error) = ("preparing".to_owned(), "disk full".to_owned());
        let view = ProcedureView { state, last_error, ..ProcedureView::default() };
        assert_eq!(describe_progress(&view), "preparing; last error: disk full");
    }

    /// Checks that a procedure's outcome comes from its own last event, not from earlier ones or those of
    /// other procedures.
    #[test]
    fn how_it_ended_is_in_its_own_last_event() {
        let event = |procedure_id, kind: &str| Event {
            procedure_id,
            kind: kind.to_owned(),
            why: if kind == "migration_done" { String::new() } else { "cancelled".to_owned() },
            ..Event::default()
        };
        let work = ProcedureRef::Migration { id: 9, region: 7 };
        let unopened = Event { why: "the target was lost".to_owned(), ..event(9, "migration_done") };
        assert!(
            matches!(work.outcome(&[unopened]), ProcedureOutcome::Done(why) if why == "the target was lost")
        );
        let events = [event(8, "migration_done"), event(9, "region_migrated"), event(9, "migration_done")];
        assert!(matches!(work.outcome(&events), ProcedureOutcome::Done(why) if why.is_empty()));
        let events = [event(9, "migration_begun"), event(9, "migration_undone"), event(10, "migration_done")];
        assert!(matches!(work.outcome(&events), ProcedureOutcome::RolledBack(why) if why == "cancelled"));
        assert!(matches!(work.outcome(&[event(8, "migration_done")]), ProcedureOutcome::Unknown));
        assert!(
            matches!(ProcedureRef::Drain { id: 9 }.outcome(&[event(9, "drain_done")]), ProcedureOutcome::Done(why) if why.is_empty())
        );
    }
}
