//! [`FrontendTask`], which keeps a frontend registered with metasrv by sending heartbeats.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::time::Duration;

use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse, NodeInfo, Peer, Role};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::client::MetaClient;
use crate::config::{ConfigError, Violation, parse_address};
use crate::error::ClientError;
use crate::heartbeat::{HeartbeatStream, wall_clock_ms};
use crate::heartbeat_schedule::take_dictated_interval;
use crate::session::{NodeSession, SessionNode};

/// The settings with which a frontend registers, for [`FrontendTask::start`].
#[derive(Clone, Debug)]
pub struct FrontendOptions {
    /// Address of the frontend's own service, as `host:port`.
    pub addr: String,
    /// Time between two heartbeats, until metasrv sets another interval.
    pub interval: Duration,
    /// The frontend's version and host, which are shown to operators.
    pub info: NodeInfo,
}

impl FrontendOptions {
    /// Returns options for a frontend at `addr` (`host:port`), with a heartbeat every second.
    pub fn new(addr: impl Into<String>) -> FrontendOptions {
        FrontendOptions { addr: addr.into(), interval: Duration::from_secs(1), info: NodeInfo::default() }
    }
}

/// A background task that keeps a frontend registered with metasrv, until it is stopped or dropped.
///
/// Registration gives the frontend an id and makes it appear in the list of nodes. A
/// [`Router`](crate::Router) works without it.
pub struct FrontendTask {
    registered: watch::Receiver<Option<u64>>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl FrontendTask {
    /// Spawns the task that registers the frontend and sends its heartbeats.
    ///
    /// # Errors
    /// [`ConfigError`] if the client's role is not [`Role::Frontend`], the address is malformed, or the
    /// interval is zero.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    pub fn start(client: MetaClient, options: FrontendOptions) -> Result<FrontendTask, ConfigError> {
        let mut violations = Vec::new();
        if client.config().role != Role::Frontend {
            violations.push(Violation {
                field: "role",
                rule: "must be FRONTEND; create the client with MetaClient::frontend".to_owned(),
            });
        }
        if let Err(why) = parse_address(&options.addr) {
            violations.push(Violation { field: "addr", rule: format!("{:?} {why}", options.addr) });
        }
        if options.interval.is_zero() {
            violations.push(Violation { field: "interval", rule: "must be greater than zero".to_owned() });
        }
        if !violations.is_empty() {
            return Err(ConfigError { violations });
        }
        let (registered_sender, registered) = watch::channel(None);
        let (stop, mut stopped) = watch::channel(false);
        let (interval, dictated) = watch::channel(options.interval);
        let own = FrontendNode {
            client: client.clone(),
            options,
            created: Instant::now(),
            node_epoch: wall_clock_ms(),
            nonce: rand::random::<u64>().max(1),
            interval,
            registered: registered_sender.clone(),
            logged_unreachable: None,
        };
        let mut session = NodeSession::new(client, own, dictated);
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                // An error means that the handle was dropped, which also stops the task.
                _ = stopped.wait_for(|stop| *stop) => {}
                end = session.run() => match end {},
            }
            registered_sender.send_replace(None);
        });
        Ok(FrontendTask { registered, stop, task })
    }

    /// Returns the id that metasrv assigned to the frontend, or `None` while the frontend is not registered.
    pub fn member_id(&self) -> Option<u64> {
        *self.registered.borrow()
    }

    /// Waits until the frontend is registered, and returns its id. Returns `None` if the task has stopped.
    pub async fn registered(&self) -> Option<u64> {
        let mut registered = self.registered.clone();
        let seen = registered.wait_for(Option::is_some).await.ok()?;
        *seen
    }

    /// Closes the heartbeat stream, and waits for the task to finish.
    pub async fn stop(mut self) {
        let _ = self.stop.send(true);
        if (&mut self.task).await.is_err() {
            warn!("the frontend's heartbeat task did not stop cleanly");
        }
    }
}

impl Drop for FrontendTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The frontend's part of a [`NodeSession`], which builds its heartbeats and publishes its assigned id.
struct FrontendNode {
    client: MetaClient,
    options: FrontendOptions,
    created: Instant,
    node_epoch: u64,
    nonce: u64,
    interval: watch::Sender<Duration>,
    registered: watch::Sender<Option<u64>>,
    /// The reason why no replica was reachable, as last logged. `None` once a stream has opened.
    logged_unreachable: Option<String>,
}

impl SessionNode for FrontendNode {
    type End = Infallible;

    fn handshake(&mut self) -> HeartbeatRequest {
        self.heartbeat()
    }

    fn heartbeat(&mut self) -> HeartbeatRequest {
        HeartbeatRequest {
            peer: Some(Peer { id: self.client.member_id(), addr: self.options.addr.clone() }),
            duration_since_epoch: u64::try_from(self.created.elapsed().as_millis()).unwrap_or(u64::MAX),
            node_epoch: self.node_epoch,
            incarnation_nonce: self.nonce,
            info: Some(Box::new(self.options.info.clone())),
            ..Default::default()
        }
    }

    fn opened(&mut self, stream: &HeartbeatStream) -> impl FnMut(HeartbeatResponse) + Send + 'static {
        self.logged_unreachable = None;
        let (client, term) = (self.client.clone(), stream.leader().term);
        let (interval, registered) = (self.interval.clone(), self.registered.clone());
        move |response| {
            let id = client.member_id();
            registered.send_if_modified(|registered| {
                let changed = *registered != Some(id);
                if changed {
                    info!(member_id = id, term, "frontend registered");
                    *registered = Some(id);
                }
                changed
            });
            if let Err(error) = take_dictated_interval(&response, &interval) {
                warn!(%error, "ignoring an invalid heartbeat interval from metasrv");
            }
        }
    }

    fn lost(&mut self, error: &ClientError, next_after: Option<Duration>) -> ControlFlow<Infallible> {
        // The frontend stays registered while it switches to a leader with a higher term.
        if !matches!(error, ClientError::LeaderChanged { .. }) {
            self.registered.send_replace(None);
        }
        if let ClientError::NobodyReachable { why } = error
            && self.logged_unreachable.as_ref() != Some(why)
        {
            self.logged_unreachable = Some(why.clone());
            warn!(%error, "the frontend cannot connect to metasrv; retrying");
        }
        debug!(%error, ?next_after, "the frontend has no heartbeat stream; reconnecting");
        ControlFlow::Continue(())
    }
}
