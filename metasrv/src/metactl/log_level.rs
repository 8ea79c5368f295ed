//! `metactl log-level`: what each replica logs, and other lines than configured for a while.
//!
//! Each replica is asked by itself, whoever leads, and brings its configured filter back by itself.

use futures_util::future::join_all;
use metasrv::clock::wall_clock_ms;
use metasrv_client::ClientError;
use metasrv_proto::admin::{LogFilter, SetLogFilterRequest};
use serde::Serialize;

use crate::cli::LogLevel;
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Shown, print_list};
use crate::session::Session;
use crate::survey::{self, Replica};
use crate::text::{Moment, cell, until};

/// What one replica logs. The names of its fields are a contract.
#[derive(Serialize)]
struct LogRow {
    name: Option<String>,
    addr: String,
    /// In force now.
    filter: Option<String>,
    configured: Option<String>,
    /// Until then; null: it is the configured one.
    until: Moment,
    error: Option<String>,
}

impl Row for LogRow {
    const COLUMNS: &'static [Column<LogRow>] = &[
        Column { title: "REPLICA", shown: Shown::Always, cell: |row, _| or_dash(&row.name) },
        Column { title: "ADDR", shown: Shown::Always, cell: |row, _| cell(&row.addr) },
        Column { title: "LOGS", shown: Shown::Always, cell: |row, _| or_dash(&row.filter) },
        Column { title: "STILL", shown: Shown::Always, cell: |row, now| until(row.until, now) },
        Column { title: "CONFIGURED", shown: Shown::Always, cell: |row, _| or_dash(&row.configured) },
        Column { title: "ERROR", shown: Shown::Wide, cell: |row, _| or_dash(&row.error) },
    ];
}

impl LogRow {
    fn of(replica: &Replica, answer: Result<LogFilter, String>, now_ms: u64) -> LogRow {
        let name = replica.status.as_ref().ok().map(|status| status.name.clone());
        let (log, error) = match answer {
            Ok(log) => (Some(log), None),
            Err(error) => (None, Some(error)),
        };
        let ends = log.as_ref().map(|log| log.ends_in_ms).filter(|ends| *ends != 0);
        LogRow {
            name,
            addr: replica.addr.clone(),
            until: Moment(ends.map_or(0, |ends| now_ms.saturating_add(ends))),
            filter: log.as_ref().map(|log| log.filter.clone()),
            configured: log.map(|log| log.configured),
            error,
        }
    }
}

fn or_dash(text: &Option<String>) -> String {
    text.as_deref().map_or_else(|| "-".to_owned(), cell)
}

/// Shows it, or sets it first.
pub async fn run(session: &Session, wanted: LogLevel) -> Result<(), Failure> {
    let survey = survey::take(session).await?;
    let is_meant = |replica: &&Replica| match (&wanted.member, &replica.status) {
        (None, _) => true,
        (Some(name), Ok(status)) => status.name == *name,
        (Some(_), Err(_)) => false,
    };
    let meant: Vec<&Replica> = survey.replicas.iter().filter(is_meant).collect();
    if let (Some(name), true) = (&wanted.member, meant.is_empty()) {
        return Err(Failure::new(Exit::NotFound, format!("no replica that answers is named {name}"))
            .advise("`metactl status` shows them all."));
    }
    let answers = join_all(meant.iter().map(|replica| one(session, &replica.addr, &wanted))).await;
    let now_ms = wall_clock_ms();
    let answers = meant.iter().zip(answers);
    let rows: Vec<LogRow> = answers
        .map(|(replica, answer)| LogRow::of(replica, answer.map_err(|error| error.to_string()), now_ms))
        .collect();
    print_list(&rows, session.format)?;
    let failed: Vec<String> =
        rows.iter().filter_map(|row| Some(format!("{}: {}", row.addr, row.error.as_ref()?))).collect();
    if failed.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Failed,
        format!("{} of {} replicas did not answer: {}", failed.len(), rows.len(), failed.join("; ")),
    )
    .advise("Twice is the same as once: say it again for those."))
}

async fn one(session: &Session, addr: &str, wanted: &LogLevel) -> Result<LogFilter, ClientError> {
    let client = session.client.inspection().with_deadline(session.left());
    let request = |filter: &str| SetLogFilterRequest {
        filter: filter.to_owned(),
        for_ms: u64::try_from(wanted.lasts.as_millis()).unwrap_or(u64::MAX),
        reason: wanted.why.reason.clone(),
    };
    let log = match (&wanted.filter, wanted.cancel) {
        (Some(filter), _) => client.set_log_filter(addr, request(filter)).await?.log,
        (None, true) => client.set_log_filter(addr, request("")).await?.log,
        (None, false) => client.inspect(addr).await?.log,
    };
    log.ok_or_else(|| ClientError::Failed(format!("{addr} does not say what it logs")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;
    use crate::output::{document, table};
    use crate::survey::tests::{answer, silence};

    #[test]
    fn the_names_of_its_fields_stay() {
        let log =
            LogFilter { filter: "debug".to_owned(), configured: "info".to_owned(), ends_in_ms: 600_000 };
        let row = LogRow::of(&answer("m1", "leader", 1, "m1"), Ok(log), 1_700_000_000_000);
        assert_eq!(
            document(&row, Format::Jsonl).as_deref(),
            Ok(concat!(
                r#"{"name":"m1","addr":"m1:3002","filter":"debug","configured":"info","#,
                r#""until":"2023-11-14T22:23:20.000Z","error":null}"#,
                "\n"
            ))
        );
        let shown = table(&[row], Format::Table, 1_700_000_000_000);
        assert!(shown.contains("debug  for 10m"), "{shown}");
    }

    #[test]
    fn a_replica_that_does_not_answer_is_shown_with_its_error() {
        let row = LogRow::of(&silence("m2"), Err("refused".to_owned()), 0);
        let json: serde_json::Value = serde_json::from_str(&document(&row, Format::Json).unwrap()).unwrap();
        assert!(json["filter"].is_null() && json["until"].is_null());
        assert_eq!((json["addr"].as_str(), json["error"].as_str()), (Some("m2:3002"), Some("refused")));
    }
}
