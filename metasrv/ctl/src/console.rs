//! `metactl console`: serves the web console on this machine, with the permissions of the invoking user.

use metasrv_console as console;

use crate::exit::{Exit, Failure};
use crate::output::{print, print_stderr, render_value};
use crate::session::{Session, user_at_host};
use crate::survey;

/// Prints the console's link, and serves the console until the process ends.
pub async fn serve(session: &Session) -> Result<(), Failure> {
    // Fail here on a wrong address or certificate, instead of serving an empty page.
    survey::query_all(session).await?;
    let config = session.client.config();
    let replicas = console::Replicas {
        pin: config.pin,
        ..console::Replicas::new(session.client.peers().to_vec(), config.tls.clone())
    };
    let started = console::bind_loopback(replicas, user_at_host(), None).await;
    let (link, serving) = started.map_err(|why| Failure::new(Exit::Failed, why))?;
    print(&render_value(&serde_json::json!({ "url": link }), |_, _| format!("{link}\n"), session.format)?)?;
    print_stderr(
        "Open this link in a browser. Anyone who has the link can make changes in your name. Press Ctrl-C to stop the console.",
    );
    serving.await;
    Ok(())
}
