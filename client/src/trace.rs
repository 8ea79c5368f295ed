//! Attaches the application's trace context and actor name to requests to metasrv.
//!
//! The application supplies the context through a callback, which runs for each request. Without a context,
//! the client sends no trace metadata and creates no spans.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use metasrv_trace::{Context, KEY};
use tonic::metadata::{Ascii, Binary, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

type TraceContextFn = dyn Fn() -> Option<Context> + Send + Sync;

/// Supplies the trace context, and optionally an actor name, for requests to metasrv. The default supplies
/// neither.
#[derive(Clone, Default)]
pub struct TraceSource(Option<Arc<TraceContextFn>>, Actor);

/// An actor's name as metadata values.
#[derive(Clone, Default)]
struct Actor {
    /// The name with `?` in place of each character that is not printable ASCII.
    ascii: Option<MetadataValue<Ascii>>,
    /// The exact name, if it is not ASCII.
    utf8: Option<MetadataValue<Binary>>,
}

impl TraceSource {
    /// Creates a source that calls the given function for each request, to get the current trace context.
    pub fn from_fn(ask: impl Fn() -> Option<Context> + Send + Sync + 'static) -> TraceSource {
        TraceSource(Some(Arc::new(ask)), Actor::default())
    }

    /// Sets the name of the person or program that makes admin calls. The event log records it as an
    /// unverified `actor`.
    #[must_use]
    pub fn with_actor(self, name: &str) -> TraceSource {
        let ascii = name.replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?");
        let utf8 = (!name.is_ascii()).then(|| MetadataValue::from_bytes(name.trim().as_bytes()));
        TraceSource(self.0, Actor { ascii: MetadataValue::try_from(ascii.trim()).ok(), utf8 })
    }

    fn current_context(&self) -> Option<Context> {
        self.0.as_ref().and_then(|ask| ask())
    }

    /// Returns the current trace context in the form used by the header of a heartbeat or `AskLeader`
    /// request.
    pub(crate) fn to_header_map(&self) -> HashMap<String, String> {
        self.current_context().map(Context::to_map).unwrap_or_default()
    }

    /// Wraps a channel so that its calls carry the current trace context and the actor as metadata.
    pub(crate) fn wrap_channel(&self, channel: Channel) -> TracedChannel {
        let context =
            self.current_context().and_then(|context| MetadataValue::try_from(context.to_string()).ok());
        InterceptedService::new(channel, TraceInterceptor { context, actor: self.1.clone() })
    }
}

impl fmt::Debug for TraceSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "TraceSource(custom)" } else { "TraceSource(none)" })
    }
}

/// A channel that adds the trace context and the actor to each call.
pub(crate) type TracedChannel = InterceptedService<Channel, TraceInterceptor>;

/// An interceptor that inserts the trace context and the actor into each call's metadata.
#[derive(Clone)]
pub(crate) struct TraceInterceptor {
    context: Option<MetadataValue<Ascii>>,
    actor: Actor,
}

impl Interceptor for TraceInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in [(KEY, &self.context), (metasrv_proto::ACTOR_KEY, &self.actor.ascii)] {
            if let Some(value) = value {
                request.metadata_mut().insert(key, value.clone());
            }
        }
        if let Some(name) = &self.actor.utf8 {
            request.metadata_mut().insert_bin(metasrv_proto::ACTOR_UTF8_KEY, name.clone());
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_actor_outside_ascii_is_also_sent_in_utf8() {
        for (name, ascii, utf8) in [("ada", "ada", None), ("Jürgen", "J?rgen", Some("Jürgen".as_bytes()))] {
            let actor = TraceSource::default().with_actor(name).1;
            let request = TraceInterceptor { context: None, actor }.call(Request::new(())).unwrap();
            assert_eq!(request.metadata().get(metasrv_proto::ACTOR_KEY).unwrap(), ascii);
            let sent = request.metadata().get_bin(metasrv_proto::ACTOR_UTF8_KEY);
            assert_eq!(sent.map(|name| name.to_bytes().unwrap()).as_deref(), utf8);
        }
    }
}
