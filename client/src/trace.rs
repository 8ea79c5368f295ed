//! Attaches the application's trace context and actor name to requests to metasrv.
//!
//! The application supplies the context through a callback, which runs for each request. Without a context,
//! the client sends no trace metadata and creates no spans.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use metasrv_trace::{Context, KEY};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

type TraceContextFn = dyn Fn() -> Option<Context> + Send + Sync;

/// Supplies the trace context, and optionally an actor name, for requests to metasrv. The default supplies
/// neither.
#[derive(Clone, Default)]
pub struct TraceSource(Option<Arc<TraceContextFn>>, Option<MetadataValue<Ascii>>);

impl TraceSource {
    /// Creates a source that calls the given function for each request, to get the current trace context.
    pub fn from_fn(ask: impl Fn() -> Option<Context> + Send + Sync + 'static) -> TraceSource {
        TraceSource(Some(Arc::new(ask)), None)
    }

    /// The former name of [`Self::from_fn`], kept for programs written against a released version.
    #[doc(hidden)]
    pub fn of(ask: impl Fn() -> Option<Context> + Send + Sync + 'static) -> TraceSource {
        Self::from_fn(ask)
    }

    /// Sets the name of the person or program that makes admin calls. The event log records it as an
    /// unverified `actor`. Characters other than printable ASCII are sent as `?`.
    #[must_use]
    pub fn with_actor(self, name: &str) -> TraceSource {
        let name = name.replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?");
        TraceSource(self.0, MetadataValue::try_from(name.trim()).ok())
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
        let value =
            self.current_context().and_then(|context| MetadataValue::try_from(context.to_string()).ok());
        InterceptedService::new(
            channel,
            TraceInterceptor([(KEY, value), (metasrv_proto::ACTOR_KEY, self.1.clone())]),
        )
    }
}

impl fmt::Debug for TraceSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "TraceSource(somebody says)" } else { "TraceSource(none)" })
    }
}

/// A channel that adds the trace context and the actor to each call.
pub(crate) type TracedChannel = InterceptedService<Channel, TraceInterceptor>;

/// An interceptor that inserts the trace context and the actor into each call's metadata.
#[derive(Clone)]
pub(crate) struct TraceInterceptor([(&'static str, Option<MetadataValue<Ascii>>); 2]);

impl Interceptor for TraceInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in &self.0 {
            if let Some(value) = value {
                request.metadata_mut().insert(*key, value.clone());
            }
        }
        Ok(request)
    }
}
