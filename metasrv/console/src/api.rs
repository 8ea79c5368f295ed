//! The console's HTTP routes, and the checks and limits that apply to every request.
//!
//! Every response closes its connection. Otherwise each browser would keep six idle connections, and twenty
//! browsers would leave none for health probes.

use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Router};
use metasrv_base::http::Connection;
use metasrv_report::table::Format;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::access::{Session, header};
use super::catalog::{ACTIONS, READ_ROUTES};
use super::error::Error;
use super::query::{Query, parse_node_id, parse_region_id};
use super::site::check_site;
use super::state::Console;
use super::{actions, events, files, nodes, regions, search, stream};

/// Maximum number of concurrent API connections: 32 streams and 16 other requests.
pub const MAX_CONNECTIONS: usize = 48;

/// Maximum time that a request waits for a connection permit. Most permits are released within a millisecond.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(250);

/// Timeout of a read request, and of receiving a request body.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum size of a request body. Fits a reason of 1,024 bytes, each escaped as six, and a few numbers.
const MAX_BODY_BYTES: usize = 8 * 1024;

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
    ("connection", "close"),
];

/// Builds the router for the console's page and API.
pub fn routes(console: Arc<Console>) -> Router {
    let paths = ["/", "/ui/{*file}", "/api/v1", "/api/v1/", "/api/v1/{*route}"];
    paths.into_iter().fold(Router::new(), |router, path| router.route(path, any(serve))).with_state(console)
}

async fn serve(
    State(console): State<Arc<Console>>,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
) -> Response {
    let mut response = handle_request(console, &connection, request).await.into_response();
    for (name, value) in HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    connection.end_after(stream::SLOW_READER_TIMEOUT);
    response
}

async fn handle_request(
    console: Arc<Console>,
    connection: &Arc<Connection>,
    request: Request,
) -> Result<Response, Error> {
    let (request, body) = request.into_parts();
    // Read the body before any rejection. Closing a connection with unread bytes resets it, and the client
    // may never receive the error.
    let body = timeout(READ_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await.ok().and_then(Result::ok);
    let reads = matches!(request.method, Method::GET | Method::HEAD);
    let path = match request.uri.path().strip_prefix("/api/v1") {
        // Static files hold no data of the cluster, and the page must load to display a refusal of the API.
        None if reads => return files::serve(request.uri.path(), &request.headers),
        path => path.unwrap_or_default().trim_end_matches('/'),
    };
    check_site(&request.headers, &console.options.hosts, &console.options.access)?;
    let session = console.options.access.admit(&request.headers, connection.identity.as_ref())?;
    let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, Arc::clone(&console.connections).acquire_owned()).await
    else {
        return Err(Error::too_many_readers(format!(
            "this console is already serving its limit of {MAX_CONNECTIONS} requests. Retry, or start your own console"
        )));
    };
    connection.permit.get_or_init(|| permit);
    if reads && !path.starts_with("/actions/") {
        let late = |_| {
            Error::unavailable(format!("the cluster did not respond within {} s", READ_TIMEOUT.as_secs()))
        };
        return timeout(READ_TIMEOUT, handle_read(console, connection, &request, path, session))
            .await
            .map_err(late)?;
    }
    let actor = session.authorize_change(&request.headers)?;
    let action = path.strip_prefix("/actions/").filter(|_| request.method == Method::POST);
    let action = action.ok_or_else(|| {
        Error::bad_request("changes use POST /api/v1/actions/NAME. GET /api/v1 lists the actions")
    })?;
    let ids = Query::parse(&request.uri, "")?.ids()?;
    let body = body.ok_or_else(|| {
        Error::bad_request(format!(
            "the request body did not arrive in time, or exceeds {MAX_BODY_BYTES} bytes"
        ))
    })?;
    let fields = serde_json::from_slice(&body)
        .map_err(|error| Error::bad_request(format!("the request body is not a JSON object: {error}")))?;
    let done = match (action, &console.options.playground) {
        ("playground", Some(playground)) => {
            json!({ "done": playground.act(Value::Object(fields)).await.map_err(Error::refused)? })
        }
        _ => actions::run(&*console.view().await?, actor, action, fields).await?,
    };
    Ok(json_response(ids.to_json(done)))
}

async fn handle_read(
    console: Arc<Console>,
    connection: &Arc<Connection>,
    request: &Parts,
    path: &str,
    session: Session,
) -> Result<Response, Error> {
    let mut segments: Vec<&str> = path.split('/').collect();
    let id = segments.get_mut(2).map_or("", |id| std::mem::replace(id, "{id}"));
    let pattern = segments.join("/");
    let Some(route) = READ_ROUTES.into_iter().find(|route| route.name == pattern) else {
        return Err(Error::not_found(format!("there is no route {path}. GET /api/v1 lists the routes")));
    };
    let query = &Query::parse(&request.uri, &route.parameter_names().collect::<Vec<_>>().join(" "))?;
    let (ids, view) = (query.ids()?, &console.view().await?);
    let accepts = |media_type| header(&request.headers, "accept").contains(media_type);
    let answer = match route.name {
        "/stream" => {
            return stream::open(
                console,
                Arc::clone(connection),
                ids,
                header(&request.headers, "last-event-id"),
            );
        }
        "/overview" if query.is_set("snapshot")? => {
            return Ok(json_response(stream::snapshot(&console, ids)));
        }
        "/overview" if (accepts("text/plain") || accepts("text/html")) && !accepts("application/json") => {
            return Ok(view.status.render(Format::Table).into_response());
        }
        "/overview" => view.overview(),
        "/session" => json!({
            "actor": session.actor,
            "may_change": session.read_only_reason.is_none(),
            "why_not": session.read_only_reason,
            "build": files::build_hash(),
        }),
        "/nodes" => nodes::list(view, query)?,
        "/nodes/{id}" => nodes::show(view, parse_node_id("datanode", id)?, query).await?,
        "/series" => nodes::series(&console, view, query)?,
        "/regions" => regions::list(view, query).await?,
        "/regions/{id}" => regions::show(view, parse_region_id("region", id)?).await?,
        "/regions/{id}/history" => regions::history(view, parse_region_id("region", id)?, query).await?,
        "/keyspaces" => regions::keyspaces(view, query).await?,
        "/keyspaces/{id}" => regions::ranges(view, id, query).await?,
        "/keyspaces/{id}/advice" => regions::advice(view, id, query).await?,
        "/keyspaces/{id}/map" => console.maps.map(view, id, query).await?,
        "/search" => search::search(view, query).await?,
        "/procedures" => regions::procedures(view, query).await?,
        "/balance" => regions::balance(view, query).await?,
        "/events" => events::list(&console.history, view, query).await?,
        _ => index(),
    };
    Ok(json_response(ids.to_json(answer)))
}

fn index() -> Value {
    let route = |method: &str, path: String, names: Value| json!({ "method": method, "path": path, "parameters": names });
    let reads =
        READ_ROUTES.map(|it| route("GET", format!("/api/v1{}", it.name), it.parameter_names().collect()));
    let changes =
        ACTIONS.map(|it| route("POST", format!("/api/v1/actions/{}", it.name), it.field_names().collect()));
    json!({ "routes": reads.into_iter().chain(changes).collect::<Value>() })
}

fn json_response(json: String) -> Response {
    ([("content-type", "application/json")], json + "\n").into_response()
}
