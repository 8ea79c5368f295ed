//! `metactl logs`: prints a replica's recent log lines from its in-memory buffer.

use std::time::Duration;

use metasrv_base::format::{format_list, unknown_name};
use metasrv_client::ClientError;
use metasrv_proto::admin::ReadLogRequest;
use metasrv_report::text::cell;

use crate::cli::LogsArgs;
use crate::exit::{Exit, Failure};
use crate::output::{print_or_closed, print_stderr};
use crate::session::Session;
use crate::survey::{self, Replica};

/// Interval between polls for new log lines.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of log chunks per read. Covers more than a replica retains, and ends the read if the
/// replica logs faster than it is read.
const MAX_CHUNKS: usize = 8;

/// Prints a replica's recent log. With `--follow`, keeps printing new lines.
pub async fn run(session: &Session, args: LogsArgs) -> Result<(), Failure> {
    let survey = survey::query_all(session).await?;
    let name = args.member.as_ref().or(survey.leader().map(|leader| &leader.name));
    let is_meant =
        |replica: &&Replica| replica.status.as_ref().is_ok_and(|status| Some(&status.name) == name);
    let Some(Replica { addr, .. }) = survey.replicas.iter().find(is_meant) else {
        let names = survey.statuses().map(|status| &status.name);
        let why = match name {
            Some(name) => unknown_name("responding replica", name, names),
            None => format!("no replica leads, so name the replica to read: {}", format_list(names)),
        };
        return Err(Failure::new(Exit::NotFound, cell(&why)));
    };
    let mut request = ReadLogRequest { from: 0, since_ms: args.since.unwrap_or_default() };
    let (mut text, mut failed) = (read(session, addr, &mut request).await?, false);
    while print_or_closed(&text)? && args.follow {
        tokio::time::sleep(POLL_INTERVAL).await;
        let next = read(&session.with_new_deadline(), addr, &mut request).await;
        if let (Err(error), false) = (&next, failed) {
            print_stderr(&format!("waiting: {error}"));
        }
        (failed, text) = (next.is_err(), next.unwrap_or_default());
    }
    Ok(())
}

/// Returns a replica's available log lines, and advances `request` past them.
pub async fn read(
    session: &Session,
    addr: &str,
    request: &mut ReadLogRequest,
) -> Result<String, ClientError> {
    let (mut text, mut next) = (String::new(), *request);
    for _ in 0..MAX_CHUNKS {
        let part = session.client.inspection().read_log(addr, next).await?;
        text.extend(part.text.lines().map(|line| cell(line) + "\n"));
        next.from = part.next;
        if !part.more {
            break;
        }
    }
    *request = next;
    Ok(text)
}
