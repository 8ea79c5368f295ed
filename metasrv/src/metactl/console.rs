//! `metactl console`: the web console on this machine, with the rights of whoever runs it.

use metasrv::console;

use crate::exit::{Exit, Failure};
use crate::output::{print, say, shown};
use crate::session::{Session, user_at_host};
use crate::survey;

/// Prints the link, and serves until the process is ended.
pub async fn serve(session: &Session) -> Result<(), Failure> {
    // A wrong address or certificate is told here, and not by an empty page.
    survey::take(session).await?;
    let replicas =
        console::Replicas::at(session.client.peers().to_vec(), session.client.config().tls.clone());
    let started = console::on_loopback(replicas, user_at_host(), None).await;
    let (link, serving) = started.map_err(|why| Failure::new(Exit::Failed, why))?;
    print(&shown(&serde_json::json!({ "url": link }), |_, _| format!("{link}\n"), session.format)?)?;
    say("Open this link in a browser. Whoever has it acts in your name. Ctrl-C ends the console.");
    serving.await;
    Ok(())
}
