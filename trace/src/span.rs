//! Creates spans that join an incoming trace, and returns the context to pass on to outgoing requests.
//!
//! With export on, such a span becomes a child of the caller's span. With export off, the span still adds a
//! `trace_id` field to the log lines of its request.

use std::collections::HashMap;

use tracing::field::Empty;
use tracing::{Span, info_span};

use crate::context::Context;
use crate::export;

/// Path prefixes of the operator services, whose calls start a new trace when export is on. Calls between
/// replicas and health probes are left out, because they occur many times a second.
const OPERATOR_SERVICES: [&str; 2] = ["/metasrv.v1.Admin/", "/metasrv.v1.Operations/"];

/// Returns the span for an incoming gRPC call, for use as a tonic server's `trace_fn`.
///
/// The span is disabled unless the call carries a trace context, or is an operator's call while export is on.
pub fn call_span(request: &http::Request<()>) -> Span {
    let context = Context::from_headers(request.headers());
    let method = request.uri().path();
    let counts = || export::is_on() && OPERATOR_SERVICES.iter().any(|service| method.starts_with(service));
    if context.is_none() && !counts() {
        return Span::none();
    }
    let span = info_span!("call", method, trace_id = Empty, otel.kind = "server");
    if let Some(context) = context {
        join(&span, &context);
    }
    span
}

/// Returns a span that joins the trace in a message's `tracing_context` map, or a disabled span if the map
/// has no context. `make` must create the span with a `trace_id` field.
pub fn message_span(map: &HashMap<String, String>, make: impl FnOnce() -> Span) -> Span {
    let Some(context) = Context::from_map(map) else { return Span::none() };
    let span = make();
    join(&span, &context);
    span
}

/// Attaches `span` to the trace of `context`. The span must not have been entered yet.
pub fn join(span: &Span, context: &Context) {
    span.record("trace_id", context.trace_id().as_str());
    export::set_parent(span, context);
}

/// Returns the context to send with outgoing requests: that of `span` if it is exported, and otherwise the
/// incoming context `came`.
pub fn context_of(span: &Span, came: Option<Context>) -> Option<Context> {
    export::context_of(span).or(came)
}
