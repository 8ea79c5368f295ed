//! The chain of handlers that processes each heartbeat response. Any handler can stop the chain.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metasrv_core::time::BootTime;
use metasrv_proto::meta::HeartbeatResponse;

/// A heartbeat response, as passed to each [`HeartbeatResponseHandler`].
pub struct ResponseContext<'a> {
    /// The response from metasrv. The SDK has already checked its term, installation and error field.
    pub response: &'a HeartbeatResponse,
    /// The local time at which the matching request was sent. The first handler, the keeper, derives it from
    /// the lease in the response. `None` if the response has no lease, as in messages that metasrv sends
    /// unprompted.
    pub sent_at: Option<BootTime>,
}

impl ResponseContext<'_> {
    /// Returns the term of the metasrv leader that sent the response.
    ///
    /// Responses with a term below the highest one seen never reach a handler.
    /// [`MetaClient::lower_terms_refused`](metasrv_client::MetaClient::lower_terms_refused) counts them.
    pub fn term(&self) -> u64 {
        self.response.header.as_ref().map_or(0, |header| header.term)
    }
}

/// Returned by a [`HeartbeatResponseHandler`] to decide whether the remaining handlers run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandleControl {
    /// Pass the response to the next handler.
    Continue,
    /// Skip the remaining handlers for this response.
    Done,
}

/// The error of a [`HeartbeatResponseHandler`]. The SDK logs it and skips the remaining handlers for that
/// response. The stream stays open.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{handler}: {why}")]
pub struct HandlerError {
    /// Name of the handler that failed.
    pub handler: &'static str,
    /// Description of the failure.
    pub why: String,
}

impl HandlerError {
    /// Creates an error from the handler's name and a description of the failure.
    pub fn new(handler: &'static str, why: impl Into<String>) -> HandlerError {
        HandlerError { handler, why: why.into() }
    }
}

/// A hook that runs for each heartbeat response. Register it in
/// [`HeartbeatTaskOptions::handlers`](crate::HeartbeatTaskOptions::handlers).
///
/// A handler must not block. It would delay the next response, which may renew all leases of this datanode.
pub trait HeartbeatResponseHandler: Send + Sync {
    /// Returns the handler's name, for logs.
    fn name(&self) -> &'static str;

    /// Processes one response, and returns whether the remaining handlers should run.
    ///
    /// # Errors
    /// After a [`HandlerError`], the remaining handlers are skipped for this response.
    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError>;
}

/// Runs a list of response handlers in order.
#[derive(Clone, Default)]
pub struct HandlerGroupExecutor {
    handlers: Vec<Arc<dyn HeartbeatResponseHandler>>,
    handled: Arc<AtomicU64>,
}

impl HandlerGroupExecutor {
    /// Creates an executor that runs `handlers` in the given order.
    pub fn new(handlers: Vec<Arc<dyn HeartbeatResponseHandler>>) -> HandlerGroupExecutor {
        HandlerGroupExecutor { handlers, handled: Arc::default() }
    }

    /// Passes a response to each handler, until one fails or returns [`HandleControl::Done`].
    pub fn handle(&self, response: &HeartbeatResponse) {
        self.handled.fetch_add(1, Ordering::Relaxed);
        let mut context = ResponseContext { response, sent_at: None };
        for handler in &self.handlers {
            match handler.handle(&mut context) {
                Ok(HandleControl::Continue) => {}
                Ok(HandleControl::Done) => break,
                Err(error) => {
                    tracing::warn!(
                        %error,
                        sequence = response.sequence,
                        "could not handle a heartbeat response"
                    );
                    break;
                }
            }
        }
    }

    /// Returns the number of responses handled so far.
    pub fn handled(&self) -> u64 {
        self.handled.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;

    use super::*;

    struct ScriptedHandler(&'static str, Result<HandleControl, ()>, Arc<Mutex<Vec<&'static str>>>);

    impl HeartbeatResponseHandler for ScriptedHandler {
        fn name(&self) -> &'static str {
            self.0
        }

        fn handle(&self, _: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
            self.2.lock().push(self.0);
            self.1.map_err(|()| HandlerError { handler: self.0, why: "no".to_owned() })
        }
    }

    fn run_chain(outcomes: [Result<HandleControl, ()>; 3]) -> Vec<&'static str> {
        let ran = Arc::new(Mutex::new(Vec::new()));
        let names = ["first", "second", "third"];
        let step = |(name, outcome)| {
            Arc::new(ScriptedHandler(name, outcome, Arc::clone(&ran))) as Arc<dyn HeartbeatResponseHandler>
        };
        let group = HandlerGroupExecutor::new(names.into_iter().zip(outcomes).map(step).collect());
        group.handle(&HeartbeatResponse::default());
        assert_eq!(group.handled(), 1);
        let ran = ran.lock();
        ran.clone()
    }

    #[test]
    fn handlers_run_in_order_until_one_ends_the_chain() {
        use HandleControl::{Continue, Done};
        assert_eq!(run_chain([Ok(Continue), Ok(Continue), Ok(Continue)]), ["first", "second", "third"]);
        assert_eq!(run_chain([Ok(Continue), Ok(Done), Ok(Continue)]), ["first", "second"]);
        assert_eq!(run_chain([Err(()), Ok(Continue), Ok(Continue)]), ["first"]);
    }
}
