//! For which trace something is asked: what a client says of it with each request.
//!
//! Whoever embeds the client has spans of its own, or none. So it is asked, with each request, and where it does not say anything
//! nothing is carried and nothing is made.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use metasrv_trace::{Context, KEY};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

type Ask = dyn Fn() -> Option<Context> + Send + Sync;

/// Says for which trace something is asked. The default: for none.
#[derive(Clone, Default)]
pub struct TraceSource(Option<Arc<Ask>>, Option<MetadataValue<Ascii>>);

impl TraceSource {
    /// Whatever this returns at that moment.
    pub fn of(ask: impl Fn() -> Option<Context> + Send + Sync + 'static) -> TraceSource {
        TraceSource(Some(Arc::new(ask)), None)
    }

    /// The same, and each call says who makes it: the history has that as `actor`, unverified. What is not printable ASCII is sent as `?`.
    #[must_use]
    pub fn with_actor(self, name: &str) -> TraceSource {
        let name = name.replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?");
        TraceSource(self.0, MetadataValue::try_from(name.trim()).ok())
    }

    fn now(&self) -> Option<Context> {
        self.0.as_ref().and_then(|ask| ask())
    }

    /// As it goes into the header of a heartbeat, or of a question for the leader.
    pub(crate) fn map(&self) -> HashMap<String, String> {
        self.now().map(Context::to_map).unwrap_or_default()
    }

    /// A channel that carries it as metadata.
    pub(crate) fn carried(&self, channel: Channel) -> Carried {
        let value = self.now().and_then(|context| MetadataValue::try_from(context.to_string()).ok());
        InterceptedService::new(channel, Carry([(KEY, value), (metasrv_proto::ACTOR_KEY, self.1.clone())]))
    }
}

impl fmt::Debug for TraceSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "TraceSource(somebody says)" } else { "TraceSource(none)" })
    }
}

/// A channel of calls that belong to a trace, or to none.
pub(crate) type Carried = InterceptedService<Channel, Carry>;

/// Puts the context and the actor into each call's metadata.
#[derive(Clone)]
pub(crate) struct Carry([(&'static str, Option<MetadataValue<Ascii>>); 2]);

impl Interceptor for Carry {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, value) in &self.0 {
            if let Some(value) = value {
                request.metadata_mut().insert(*key, value.clone());
            }
        }
        Ok(request)
    }
}
