//! Who asked for what is being done. It is kept with the task, as a span is, so that each event names its actor without every function between
//! the request and the event handing it on. It is for people: no right depends on the name.

use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::Request;
use metasrv_tls::incoming::Peer;
use tokio::task::futures::TaskLocalFuture;
use tower::Service;
use tower_layer::Layer;

/// The actor of what metasrv decides by itself.
pub const METASRV: &str = "metasrv";

/// Characters of a name that are kept.
const LONGEST: usize = 64;

/// The services that people call.
const OF_OPERATORS: [&str; 4] =
    ["/metasrv.v1.Admin/", "/metasrv.v1.Operations/", "/metasrv.v1.Keyspaces/", "/metasrv.v1.Inspection/"];

/// The value of [`metasrv_proto::VIA_KEY`] in calls of the web console.
pub const CONSOLE: &str = "console";

/// What the console of a replica may ask of another replica. Nothing here destroys anything.
const OF_CONSOLES: [&str; 15] = [
    "Admin/ListNodes",
    "Admin/ListRegions",
    "Admin/TransferLeadership",
    "Keyspaces/Advise",
    "Operations/AnnounceRestart",
    "Operations/CancelProcedure",
    "Operations/CordonNode",
    "Operations/DrainNode",
    "Operations/ExplainRegion",
    "Operations/ListEvents",
    "Operations/ListProcedures",
    "Operations/MigrateRegion",
    "Operations/Rebalance",
    "Operations/SetFailover",
    "Operations/SetMaintenance",
];

/// Marks a request that the console of a replica passes on, as the certificate of the connection proves. That replica has checked who asks.
#[derive(Clone, Copy, Debug)]
pub struct Relayed;

impl Relayed {
    fn of<B>(request: &Request<B>) -> Option<Relayed> {
        let method = request.uri().path().strip_prefix("/metasrv.v1.")?;
        let caller = request.extensions().get::<Peer>()?.0.as_deref()?;
        (caller.is_replica() && via(request).is_some() && OF_CONSOLES.contains(&method)).then_some(Relayed)
    }
}

fn via<B>(request: &Request<B>) -> Option<&'static str> {
    (request.headers().get(metasrv_proto::VIA_KEY)? == CONSOLE).then_some(CONSOLE)
}

tokio::task_local! {
    static ACTOR: Option<Actor>;
}

/// Who asked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Actor {
    /// Of an operator's certificate, `USER@HOST`, or [`METASRV`].
    pub name: Arc<str>,
    /// It is more than the caller's own word.
    pub verified: bool,
    /// [`CONSOLE`], where the actor pressed a button.
    pub via: Option<&'static str>,
}

impl Actor {
    /// For whom this task works.
    pub fn current() -> Actor {
        let asked = ACTOR.try_with(Clone::clone).ok().flatten();
        asked.unwrap_or_else(|| Actor { name: METASRV.into(), verified: true, via: None })
    }

    /// Does something for this actor.
    pub fn does<T>(self, work: impl FnOnce() -> T) -> T {
        ACTOR.sync_scope(Some(self), work)
    }

    fn of<B>(request: &Request<B>) -> Actor {
        let certified = request.extensions().get::<Peer>().and_then(|peer| peer.0.as_deref()?.operator());
        let said = request.headers().get(metasrv_proto::ACTOR_KEY);
        let said = said.and_then(|said| said.to_str().ok()).filter(|said| !["", METASRV].contains(said));
        let certified = said.filter(|_| request.extensions().get::<Relayed>().is_some()).or(certified);
        let name: String = certified.or(said).unwrap_or("unknown").chars().take(LONGEST).collect();
        Actor { name: name.into(), verified: certified.is_some(), via: via(request) }
    }
}

/// Work for another task, for the actor of this one.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    ACTOR.scope(Some(Actor::current()), work)
}

/// Has each call of an operator answered for its actor. `Named(())` is the layer.
#[derive(Clone, Debug)]
pub struct Named<S>(pub S);

impl<S> Layer<S> for Named<()> {
    type Service = Named<S>;

    fn layer(&self, service: S) -> Named<S> {
        Named(service)
    }
}

impl<B, S: Service<Request<B>>> Service<Request<B>> for Named<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = TaskLocalFuture<Option<Actor>, S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        if let Some(relayed) = Relayed::of(&request) {
            request.extensions_mut().insert(relayed);
        }
        let is_operator = OF_OPERATORS.iter().any(|service| request.uri().path().starts_with(service));
        ACTOR.scope(is_operator.then(|| Actor::of(&request)), self.0.call(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metasrv_tls::Identity;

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
                Relayed::of(&request.body(()).unwrap()).is_some(),
                is_relayed,
                "{certificate} {method}"
            );
        }
    }
}
