//! Tests the export of spans to an OTLP collector. Needs the feature `collector`; see `docs/operate/monitoring.md`.

#![cfg(feature = "collector")]
#![allow(clippy::unwrap_used, clippy::panic)]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use metasrv_trace::{Context, KEY, call_span, context_of, export, message_span};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};
use tracing::field::Empty;
use tracing_subscriber::layer::SubscriberExt as _;

/// An OTLP collector that stores the requests that it receives.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<ExportTraceServiceRequest>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.0.lock().unwrap().push(request.into_inner());
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    fn spans(&self) -> Vec<Span> {
        let requests = self.0.lock().unwrap();
        let resources = requests.iter().flat_map(|request| &request.resource_spans);
        resources.flat_map(|it| &it.scope_spans).flat_map(|it| &it.spans).cloned().collect()
    }

    fn services(&self) -> String {
        format!(
            "{:?}",
            self.0
                .lock()
                .unwrap()
                .iter()
                .flat_map(|it| &it.resource_spans)
                .map(|it| &it.resource)
                .collect::<Vec<_>>()
        )
    }
}

fn call(path: &str, context: Option<&Context>) -> http::Request<()> {
    let mut request = http::Request::builder().uri(path);
    if let Some(context) = context {
        request = request.header(KEY, context.to_string());
    }
    request.body(()).unwrap()
}

/// Checks that spans join the incoming trace and reach an in-process collector, and that the outgoing context
/// names the new span. Unsampled traces are not exported, and untraced calls between replicas create no span.
#[tokio::test(flavor = "multi_thread")]
async fn spans_join_the_trace_that_came_and_reach_the_collector() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let collector = Collector::default();
    let server = tonic::transport::Server::builder().add_service(TraceServiceServer::new(collector.clone()));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    let to = export::Export { endpoint, service: "metasrv", instance: "m1".to_owned() };
    let (layer, exporting) = export::start(&to).unwrap();
    let subscriber = tracing_subscriber::registry().with(layer);
    let kept = Context::from_numbers(0xa, 0xb, true).unwrap();
    let unkept = Context::from_numbers(0xc, 0xd, false).unwrap();
    let ((), on) = tracing::subscriber::with_default(subscriber, || {
        let joined = call_span(&call("/metasrv.v1.Replica/Vote", Some(&kept)));
        let on = context_of(&joined, Some(kept)).unwrap();
        assert_eq!(on.trace, kept.trace);
        assert_ne!(on.span, kept.span, "it is the parent of what it causes");
        drop(joined.entered());
        drop(call_span(&call("/metasrv.v1.Admin/ListNodes", None)).entered());
        drop(call_span(&call("/metasrv.v1.Admin/GetStatus", Some(&unkept))).entered());
        assert!(call_span(&call("/metasrv.v1.Replica/Vote", None)).is_none(), "many times a second");
        let beat = message_span(&on.to_map(), || {
            // The exporter filters by target, so use the target of metasrv's real heartbeat span.
            tracing::info_span!(target: "metasrv::wire", "heartbeat", trace_id = Empty)
        });
        drop(beat.entered());
        assert!(message_span(&Default::default(), || panic!("no span is made")).is_none());
        ((), on)
    });
    tokio::task::spawn_blocking(move || drop(exporting)).await.unwrap();
    assert!(!export::is_on());

    let deadline = tokio::time::timeout(Duration::from_secs(20), async {
        while collector.spans().len() < 3 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    deadline.await.unwrap_or_else(|_| panic!("{:?}", collector.spans()));
    let spans = collector.spans();
    let named = |name: &str| spans.iter().filter(|span| span.name == name).collect::<Vec<_>>();
    let joined =
        named("call").into_iter().find(|span| span.trace_id == kept.trace.get().to_be_bytes()).unwrap();
    assert_eq!(joined.parent_span_id, kept.span.get().to_be_bytes());
    let [beat] = named("heartbeat")[..] else { panic!("{spans:?}") };
    assert_eq!(beat.parent_span_id, joined.span_id, "the context that went on was the call's own");
    assert_eq!(beat.trace_id, on.trace.get().to_be_bytes());
    assert_eq!(named("call").len(), 2, "an operator's call begins a trace; one that is not kept is not sent");
    assert!(!spans.iter().any(|span| span.trace_id == unkept.trace.get().to_be_bytes()));
    assert!(collector.services().contains("\"metasrv\"") && collector.services().contains("\"m1\""));
}

/// Checks that starting the export fails at once for an invalid endpoint.
#[tokio::test]
async fn an_address_that_is_none_is_refused() {
    let to =
        export::Export { endpoint: "not an address".to_owned(), service: "metasrv", instance: String::new() };
    let refused = export::start::<tracing_subscriber::Registry>(&to);
    assert!(refused.err().unwrap().contains("not an address"));
}
