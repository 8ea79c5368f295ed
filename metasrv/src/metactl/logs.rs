//! `metactl logs`: what a replica has logged lately, from its memory.

use std::time::Duration;

use metasrv_client::ClientError;
use metasrv_proto::admin::ReadLogRequest;

use crate::cli::Logs;
use crate::exit::{Exit, Failure};
use crate::output::{print_on, say};
use crate::session::Session;
use crate::survey::{self, Replica};
use crate::text::cell;

/// Between two looks for new lines.
const PAUSE: Duration = Duration::from_millis(500);

/// Parts that are read in one go: more than a replica keeps, and an end where it logs faster than it is read.
const PARTS: usize = 8;

/// Prints them; on request goes on with new ones.
pub async fn run(session: &Session, wanted: Logs) -> Result<(), Failure> {
    let survey = survey::take(session).await?;
    let name = wanted.member.as_ref().or(survey.leader().map(|leader| &leader.name));
    let is_meant =
        |replica: &&Replica| replica.status.as_ref().is_ok_and(|status| Some(&status.name) == name);
    let Some(Replica { addr, .. }) = survey.replicas.iter().find(is_meant) else {
        let why = name
            .map_or("no replica leads".to_owned(), |name| format!("no replica that answers is named {name}"));
        let names = metasrv::words::listed(survey.answers().map(|status| cell(&status.name)));
        return Err(Failure::new(Exit::NotFound, why).advise(format!("Name one of {names}.")));
    };
    let mut request = ReadLogRequest { from: 0, since_ms: wanted.since.unwrap_or_default() };
    let (mut text, mut failed) = (read(session, addr, &mut request).await?, false);
    while print_on(&text)? && wanted.follow {
        tokio::time::sleep(PAUSE).await;
        let next = read(&session.again(), addr, &mut request).await;
        if let (Err(error), false) = (&next, failed) {
            say(&format!("waiting: {error}"));
        }
        (failed, text) = (next.is_err(), next.unwrap_or_default());
    }
    Ok(())
}

/// The lines that a replica has by now. The request is left at their end.
pub async fn read(
    session: &Session,
    addr: &str,
    request: &mut ReadLogRequest,
) -> Result<String, ClientError> {
    let (mut text, mut next) = (String::new(), *request);
    for _ in 0..PARTS {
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
