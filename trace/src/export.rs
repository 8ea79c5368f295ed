//! Exports spans to a collector with OTLP over gRPC. Export needs the cargo feature `otlp`, and is off until
//! it is started.
//!
//! Spans wait in a bounded queue, and a dedicated thread sends them in batches. If the collector is slow or
//! unreachable, spans are dropped and no request is delayed.

#[cfg(feature = "export")]
use tracing::Subscriber;
#[cfg(feature = "export")]
use tracing_subscriber::{Layer, registry::LookupSpan};

/// Options for exporting spans.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Export {
    /// `http://HOST:PORT` of a collector that accepts OTLP over gRPC.
    pub endpoint: String,
    /// Name of the program, exported as `service.name`.
    pub service: &'static str,
    /// Name of this process, exported as `service.instance.id`.
    pub instance: String,
}

/// A type-erased layer for a `tracing` subscriber.
#[cfg(feature = "export")]
pub type BoxedLayer<S> = Box<dyn Layer<S> + Send + Sync>;

/// Whether this build includes the OTLP exporter.
pub const IS_BUILT_IN: bool = cfg!(feature = "otlp");

#[cfg(not(feature = "otlp"))]
mod nowhere {
    #[cfg(feature = "export")]
    use super::*;

    /// Placeholder for the export guard in builds without the feature `otlp`.
    pub struct Exporting;

    /// Fails, because this build lacks the feature `otlp`.
    ///
    /// # Errors
    /// Always.
    #[cfg(feature = "export")]
    pub fn start<S>(_: &Export) -> Result<(BoxedLayer<S>, Exporting), String>
    where
        S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
    {
        Err("this build cannot export spans. Build it with the cargo feature `otlp`".to_owned())
    }

    /// Returns whether spans are being exported: always `false` without the feature `otlp`.
    pub fn is_on() -> bool {
        false
    }

    pub(crate) fn set_parent(_: &tracing::Span, _: &crate::Context) {}

    pub(crate) fn context_of(_: &tracing::Span) -> Option<crate::Context> {
        None
    }
}
#[cfg(not(feature = "otlp"))]
pub use nowhere::*;

#[cfg(feature = "otlp")]
mod otlp {
    use std::num::{NonZeroU64, NonZeroU128};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use opentelemetry::trace::{
        SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState, TracerProvider as _,
    };
    use opentelemetry::{Context as OtelContext, KeyValue};
    use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
    use opentelemetry_sdk::Resource;
    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tracing::Level;
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;
    use tracing_subscriber::filter::Targets;

    use super::*;
    use crate::Context;

    /// Time limit for sending one batch of spans. A batch that takes longer is dropped.
    const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

    static ON: AtomicBool = AtomicBool::new(false);

    /// A guard for the running exporter. Dropping it flushes the remaining spans, which takes at most a few
    /// seconds.
    pub struct Exporting(SdkTracerProvider);

    impl Drop for Exporting {
        fn drop(&mut self) {
            ON.store(false, Ordering::Relaxed);
            if let Err(error) = self.0.shutdown() {
                // Print to stderr, because logging may already have shut down.
                eprintln!("some spans were not exported: {error}");
            }
        }
    }

    /// Starts the exporter. Returns the layer to add to the subscriber, and a guard that stops the export
    /// when dropped. Must be called within a tokio runtime, which sends the batches.
    ///
    /// # Errors
    /// The endpoint is not a valid URL.
    pub fn start<S>(to: &Export) -> Result<(BoxedLayer<S>, Exporting), String>
    where
        S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
    {
        let exporter =
            SpanExporter::builder().with_tonic().with_endpoint(&to.endpoint).with_timeout(EXPORT_TIMEOUT);
        let exporter = exporter.build().map_err(|error| format!("{:?}: {error}", to.endpoint))?;
        let who = Resource::builder()
            .with_service_name(to.service)
            .with_attribute(KeyValue::new("service.instance.id", to.instance.clone()))
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .build();
        // The default sampler follows the parent's sampling flag, and samples every root span.
        let provider = SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(who).build();
        // Export only metasrv's spans. Otherwise each export would produce transport spans to export.
        let ours = ["metasrv", "metasrv_trace", "metasrv_client", "datanode"].map(|name| (name, Level::INFO));
        let layer = tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("metasrv"))
            .with_filter(Targets::new().with_targets(ours));
        ON.store(true, Ordering::Relaxed);
        Ok((Box::new(layer), Exporting(provider)))
    }

    /// Returns whether spans are being exported.
    pub fn is_on() -> bool {
        ON.load(Ordering::Relaxed)
    }

    pub(crate) fn set_parent(span: &tracing::Span, context: &Context) {
        if !is_on() {
            return;
        }
        let flags = if context.sampled { TraceFlags::SAMPLED } else { TraceFlags::default() };
        let (trace, parent) = (TraceId::from(context.trace.get()), SpanId::from(context.span.get()));
        let remote = SpanContext::new(trace, parent, flags, true, TraceState::default());
        // Setting the parent fails only for a span that is not exported, which needs no parent.
        let _ = span.set_parent(OtelContext::new().with_remote_span_context(remote));
    }

    pub(crate) fn context_of(span: &tracing::Span) -> Option<Context> {
        if !is_on() {
            return None;
        }
        let context = span.context();
        let context = context.span().span_context().clone();
        Some(Context {
            trace: NonZeroU128::new(u128::from_be_bytes(context.trace_id().to_bytes()))?,
            span: NonZeroU64::new(u64::from_be_bytes(context.span_id().to_bytes()))?,
            sampled: context.is_sampled(),
        })
    }
}
#[cfg(feature = "otlp")]
pub use otlp::*;
