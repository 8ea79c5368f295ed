//! Tracks the actor on whose behalf a task runs, for the event log.
//!
//! The actor is task-local, like a tracing span, so that it need not be passed from the request to each
//! event. The name is only informational, and no permission depends on it.

use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::{HeaderMap, Request};
use metasrv_proto::ACTOR_UTF8_KEY;
use metasrv_tls::incoming::Peer;
use tokio::task::futures::TaskLocalFuture;
use tonic::metadata::{MetadataMap, MetadataValue};
use tower::Service;
use tower_layer::Layer;

use crate::authorization::Audience;

/// The actor name for decisions that metasrv makes by itself.
pub const METASRV: &str = "metasrv";

/// Length at which an actor's name is truncated, in characters.
const MAX_NAME_CHARS: usize = 64;

/// Path prefixes of the gRPC services that operators call.
const OPERATOR_SERVICES: [&str; 4] =
    ["/metasrv.v1.Admin/", "/metasrv.v1.Operations/", "/metasrv.v1.Keyspaces/", "/metasrv.v1.Inspection/"];

/// The value of [`metasrv_proto::VIA_KEY`] in calls of the web console.
pub const CONSOLE: &str = "console";

/// The methods that one replica's console may relay to another replica. None of them is destructive.
const RELAYED_METHODS: [&str; 17] = [
    "Admin/ListMembers",
    "Admin/ListNodes",
    "Admin/ListRegions",
    "Admin/TransferLeadership",
    "Keyspaces/Advise",
    "Operations/AnnounceRestart",
    "Operations/CancelProcedure",
    "Operations/CordonNode",
    "Operations/DrainNode",
    "Operations/ExplainRegion",
    "Operations/GetBalance",
    "Operations/ListEvents",
    "Operations/ListProcedures",
    "Operations/MigrateRegion",
    "Operations/Rebalance",
    "Operations/SetFailover",
    "Operations/SetMaintenance",
];

/// Marks a request that another replica's console has relayed, as proven by the connection's certificate.
/// That replica has already authorized the user.
#[derive(Clone, Copy, Debug)]
pub struct ConsoleRelay;

impl ConsoleRelay {
    fn from_request<B>(request: &Request<B>) -> Option<ConsoleRelay> {
        let method = request.uri().path().strip_prefix("/metasrv.v1.")?;
        let caller = request.extensions().get::<Peer>()?.0.as_deref()?;
        (caller.is_replica() && via(request).is_some() && RELAYED_METHODS.contains(&method))
            .then_some(ConsoleRelay)
    }
}

fn via<B>(request: &Request<B>) -> Option<&'static str> {
    (request.headers().get(metasrv_proto::VIA_KEY)? == CONSOLE).then_some(CONSOLE)
}

/// Returns the request headers that attribute a call to the actor `name`.
pub fn headers(name: &str) -> HeaderMap {
    let mut metadata = MetadataMap::new();
    let ascii = name.replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?");
    if let Ok(ascii) = MetadataValue::try_from(ascii) {
        metadata.insert(metasrv_proto::ACTOR_KEY, ascii);
    }
    if !name.is_ascii() {
        metadata.insert_bin(ACTOR_UTF8_KEY, MetadataValue::from_bytes(name.as_bytes()));
    }
    metadata.into_headers()
}

/// Returns the name that the caller claims, with `?` in place of control characters.
fn claimed_name(headers: &HeaderMap) -> Option<String> {
    let metadata = MetadataMap::from_headers(headers.clone());
    let utf8 = metadata.get_bin(ACTOR_UTF8_KEY).and_then(|name| name.to_bytes().ok());
    let utf8 = utf8.as_deref().and_then(|name| std::str::from_utf8(name).ok());
    let name = utf8.or_else(|| headers.get(metasrv_proto::ACTOR_KEY)?.to_str().ok())?.trim();
    (!["", METASRV].contains(&name)).then(|| name.replace(char::is_control, "?"))
}

tokio::task_local! {
    static ACTOR: Option<Actor>;
}

/// The person or program that requested an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Actor {
    /// The name from an operator's certificate, a self-reported `USER@HOST`, or [`METASRV`].
    pub name: Arc<str>,
    /// Whether the name is verified, as by a certificate, instead of only claimed by the caller.
    pub verified: bool,
    /// [`CONSOLE`] if the request was made through the web console.
    pub via: Option<&'static str>,
}

impl Actor {
    /// Returns the actor of the current task, which defaults to metasrv itself.
    pub fn current() -> Actor {
        let asked = ACTOR.try_with(Clone::clone).ok().flatten();
        asked.unwrap_or_else(|| Actor { name: METASRV.into(), verified: true, via: None })
    }

    /// Runs `work` with this actor as the current actor.
    pub fn in_scope<T>(self, work: impl FnOnce() -> T) -> T {
        ACTOR.sync_scope(Some(self), work)
    }

    fn from_request<B>(request: &Request<B>) -> Actor {
        let certified = request.extensions().get::<Peer>().and_then(|peer| peer.0.as_deref()?.operator());
        let claimed = claimed_name(request.headers());
        let claimed = claimed.as_deref();
        let certified =
            claimed.filter(|_| request.extensions().get::<ConsoleRelay>().is_some()).or(certified);
        let name: String = certified.or(claimed).unwrap_or("unknown").chars().take(MAX_NAME_CHARS).collect();
        Actor { name: name.into(), verified: certified.is_some(), via: via(request) }
    }
}

/// Wraps a future so that it keeps the current task's actor when it runs in another task.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    ACTOR.scope(Some(Actor::current()), work)
}

/// Middleware that sets the current actor while an operator's call is handled, and marks the request
/// for authorization. `ActorService(())` is the layer.
#[derive(Clone, Debug)]
pub struct ActorService<S>(pub S);

impl<S> Layer<S> for ActorService<()> {
    type Service = ActorService<S>;

    fn layer(&self, service: S) -> ActorService<S> {
        ActorService(service)
    }
}

impl<B, S: Service<Request<B>>> Service<Request<B>> for ActorService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = TaskLocalFuture<Option<Actor>, S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        if let Some(relayed) = ConsoleRelay::from_request(&request) {
            request.extensions_mut().insert(relayed);
        }
        if let Some(audience) = Audience::of_path(request.uri().path()) {
            request.extensions_mut().insert(audience);
        }
        let is_operator = OPERATOR_SERVICES.iter().any(|service| request.uri().path().starts_with(service));
        ACTOR.scope(is_operator.then(|| Actor::from_request(&request)), self.0.call(request))
    }
}

#[cfg(test)]
mod tests {
    use metasrv_tls::Identity;

    use super::*;

    #[test]
    fn a_name_keeps_its_letters_and_older_versions_get_ascii() {
        let mut sent = headers("Jürgen\n@host");
        assert_eq!(claimed_name(&sent).as_deref(), Some("Jürgen?@host"));
        sent.remove(ACTOR_UTF8_KEY);
        assert_eq!(claimed_name(&sent).as_deref(), Some("J?rgen?@host"));
        assert_eq!(claimed_name(&headers(METASRV)), None);
    }

    #[test]
    fn only_a_replica_vouches_for_a_name_and_only_in_calls_of_the_console() {
        for (certificate, method, is_relayed) in [
            ("replica", "DrainNode", true),
            ("replica", "DropRegion", false),
            ("viewer", "DrainNode", false),
            ("datanode/0/1", "DrainNode", false),
            ("admin", "DrainNode", false),
        ] {
            let identity = Identity::named([Identity::uri("x", certificate).as_str()].into_iter());
            let request = Request::post(format!("/metasrv.v1.Operations/{method}"))
                .header(metasrv_proto::VIA_KEY, CONSOLE)
                .extension(Peer(Some(Arc::new(identity))));
            assert_eq!(
                ConsoleRelay::from_request(&request.body(()).unwrap()).is_some(),
                is_relayed,
                "{certificate} {method}"
            );
        }
    }
}
