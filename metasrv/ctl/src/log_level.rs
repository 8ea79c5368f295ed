//! `metactl log-level`: shows each replica's log filter, or overrides it temporarily.
//!
//! Each replica is contacted directly, so no leader is needed. A replica restores its configured filter
//! automatically.

use futures_util::future::join_all;
use metasrv_base::clock::wall_clock_ms;
use metasrv_base::format::{format_count, unknown_name};
use metasrv_client::ClientError;
use metasrv_proto::admin::{LogFilter, SetLogFilterRequest};
use metasrv_report::text::{Timestamp, cell, format_remaining};
use serde::Serialize;

use crate::cli::LogLevelArgs;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print_list};
use crate::session::Session;
use crate::survey::{self, Replica};

/// The log filter of one replica. The JSON field names are stable.
#[derive(Serialize)]
struct LogRow {
    /// Name of the replica. Null if unknown.
    name: Option<String>,
    /// Address at which the replica was queried.
    addr: String,
    /// The log filter that applies now. Null if the replica did not respond.
    filter: Option<String>,
    /// The log filter from the replica's `log-level` setting. Null if the replica did not respond.
    configured: Option<String>,
    /// Time at which the temporary log filter ends, and the one in `configured` applies again. Null if no
    /// temporary filter is set.
    until: Timestamp,
    /// The error message if the replica did not respond.
    error: Option<String>,
}

impl Row for LogRow {
    const COLUMNS: &'static [Column<LogRow>] = &[
        Column { title: "REPLICA", visibility: Visibility::Always, cell: |row, _| or_dash(&row.name) },
        Column { title: "ADDR", visibility: Visibility::Always, cell: |row, _| cell(&row.addr) },
        Column { title: "FILTER", visibility: Visibility::Always, cell: |row, _| or_dash(&row.filter) },
        Column {
            title: "LASTS",
            visibility: Visibility::Always,
            cell: |row, now| format_remaining(row.until, now),
        },
        Column {
            title: "CONFIGURED",
            visibility: Visibility::Always,
            cell: |row, _| or_dash(&row.configured),
        },
        Column { title: "ERROR", visibility: Visibility::Wide, cell: |row, _| or_dash(&row.error) },
    ];
}

impl LogRow {
    fn from_response(replica: &Replica, answer: Result<LogFilter, String>, now_ms: u64) -> LogRow {
        let name = replica.status.as_ref().ok().map(|status| status.name.clone());
        let (log, error) = match answer {
            Ok(log) => (Some(log), None),
            Err(error) => (None, Some(error)),
        };
        let ends = log.as_ref().map(|log| log.ends_in_ms).filter(|ends| *ends != 0);
        LogRow {
            name,
            addr: replica.addr.clone(),
            until: Timestamp(ends.map_or(0, |ends| now_ms.saturating_add(ends))),
            filter: log.as_ref().map(|log| log.filter.clone()),
            configured: log.map(|log| log.configured),
            error,
        }
    }
}

fn or_dash(text: &Option<String>) -> String {
    text.as_deref().map_or_else(|| "-".to_owned(), cell)
}

/// Sets or cancels the log filter override if requested, and prints each replica's filter.
pub async fn run(session: &Session, args: LogLevelArgs) -> Result<(), Failure> {
    let survey = survey::query_all(session).await?;
    let is_meant = |replica: &&Replica| match (&args.member, &replica.status) {
        (None, _) => true,
        (Some(name), Ok(status)) => status.name == *name,
        (Some(_), Err(_)) => false,
    };
    let meant: Vec<&Replica> = survey.replicas.iter().filter(is_meant).collect();
    if let (Some(name), true) = (&args.member, meant.is_empty()) {
        let names = survey.statuses().map(|status| &status.name);
        return Err(Failure::new(Exit::NotFound, cell(&unknown_name("responding replica", name, names))));
    }
    let answers = join_all(meant.iter().map(|replica| apply_to_replica(session, &replica.addr, &args))).await;
    let now_ms = wall_clock_ms();
    let answers = meant.iter().zip(answers);
    let rows: Vec<LogRow> = answers
        .map(|(replica, answer)| {
            LogRow::from_response(replica, answer.map_err(|error| error.to_string()), now_ms)
        })
        .collect();
    print_list(&rows, session.format)?;
    let failed: Vec<String> =
        rows.iter().filter_map(|row| Some(format!("{}: {}", row.addr, row.error.as_ref()?))).collect();
    if failed.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Failed,
        format!(
            "the request failed on {} of {}: {}",
            failed.len(),
            format_count(rows.len(), "replica"),
            failed.join("; ")
        ),
    )
    .with_advice("Run the command again when these replicas respond. Repeating it is safe."))
}

async fn apply_to_replica(
    session: &Session,
    addr: &str,
    args: &LogLevelArgs,
) -> Result<LogFilter, ClientError> {
    let client = session.client.inspection().with_deadline(session.time_left());
    let request = |filter: &str| SetLogFilterRequest {
        filter: filter.to_owned(),
        for_ms: u64::try_from(args.lasts.as_millis()).unwrap_or(u64::MAX),
        reason: args.why.reason.clone(),
    };
    let log = match (&args.filter, args.cancel) {
        (Some(filter), _) => client.set_log_filter(addr, request(filter)).await?.log,
        (None, true) => client.set_log_filter(addr, request("")).await?.log,
        (None, false) => client.inspect(addr).await?.log,
    };
    log.ok_or_else(|| ClientError::Failed(format!("{addr} did not report its log filter")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::{render_json, render_table};
    use crate::survey::tests::{reachable_replica, unreachable_replica};

    #[test]
    fn the_names_of_its_fields_stay() {
        let log =
            LogFilter { filter: "debug".to_owned(), configured: "info".to_owned(), ends_in_ms: 600_000 };
        let row =
            LogRow::from_response(&reachable_replica("m1", "leader", 1, "m1"), Ok(log), 1_700_000_000_000);
        assert_eq!(
            render_json(&row, Format::Jsonl).as_deref(),
            Ok(concat!(
                r#"{"name":"m1","addr":"m1:3002","filter":"debug","configured":"info","#,
                r#""until":"2023-11-14T22:23:20.000Z","error":null}"#,
                "\n"
            ))
        );
        let shown = render_table(&[row], Format::Table, 1_700_000_000_000);
        assert!(shown.contains("debug   for 10m"), "{shown}");
    }

    #[test]
    fn a_replica_that_does_not_answer_is_shown_with_its_error() {
        let row = LogRow::from_response(&unreachable_replica("m2"), Err("refused".to_owned()), 0);
        let json: serde_json::Value =
            serde_json::from_str(&render_json(&row, Format::Json).unwrap()).unwrap();
        assert!(json["filter"].is_null() && json["until"].is_null());
        assert_eq!((json["addr"].as_str(), json["error"].as_str()), (Some("m2:3002"), Some("refused")));
    }
}
