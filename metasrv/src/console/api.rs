//! The routes of the console, and what every request goes through.
//!
//! Each answer closes its connection. A browser keeps six idle ones otherwise, and twenty browsers would leave none to probes.

use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Router};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::access::{Session, check_site, header};
use super::error::Error;
use super::query::{Query, number};
use super::{Console, actions, events, files, nodes, regions, stream};
use crate::http::Connection;
use crate::report::table::Format;

/// Connections that the API holds at a time: 32 streams and 16 other requests.
pub const CONNECTIONS: usize = 48;

/// A request waits so long for one of them: most are given back within a millisecond.
const QUEUEING: Duration = Duration::from_millis(250);

/// Deadline of a read, and of receiving a request's body.
const PATIENCE: Duration = Duration::from_secs(8);

/// A reason of 1,024 bytes, each escaped in six, and a few numbers.
const BODY_BYTES: usize = 8 * 1024;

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

/// What can be read below `/api/v1`, with the parameters of each.
const READS: [(&str, &str); 15] = [
    ("", ""),
    ("/overview", "snapshot"),
    ("/stream", ""),
    ("/session", ""),
    ("/nodes", "health state role zone find order limit after"),
    ("/nodes/{id}", "cluster"),
    ("/regions", "writer node cluster group limit after"),
    ("/regions/{id}", ""),
    ("/regions/{id}/history", "at limit after"),
    ("/keyspaces", "limit after"),
    ("/keyspaces/{id}", "limit after"),
    ("/keyspaces/{id}/advice", "limit after"),
    ("/events", "kind node region actor since until find grouped group limit after"),
    ("/procedures", "limit after"),
    ("/series", "node cluster"),
];

/// All routes.
pub fn routes(console: Arc<Console>) -> Router {
    let paths = ["/", "/ui/{*file}", "/api/v1", "/api/v1/", "/api/v1/{*route}"];
    paths.into_iter().fold(Router::new(), |router, path| router.route(path, any(serve))).with_state(console)
}

async fn serve(
    State(console): State<Arc<Console>>,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
) -> Response {
    let mut response = answer(console, &connection, request).await.into_response();
    for (name, value) in HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    connection.end_after(stream::UNREAD);
    response
}

async fn answer(
    console: Arc<Console>,
    connection: &Arc<Connection>,
    request: Request,
) -> Result<Response, Error> {
    let (request, body) = request.into_parts();
    // Before any refusal: closing a connection with unread bytes resets it, and the client may never see why.
    let body = timeout(PATIENCE, to_bytes(body, BODY_BYTES)).await.ok().and_then(Result::ok);
    check_site(&request.headers, &console.options.hosts)?;
    let reads = matches!(request.method, Method::GET | Method::HEAD);
    let path = match request.uri.path().strip_prefix("/api/v1") {
        None if reads => return files::serve(request.uri.path(), &request.headers),
        path => path.unwrap_or_default().trim_end_matches('/'),
    };
    let session = console.options.access.admit(&request.headers, connection.identity.as_ref())?;
    let Ok(Ok(permit)) = timeout(QUEUEING, Arc::clone(&console.connections).acquire_owned()).await else {
        return Err(Error::crowded(format!("this console answers {CONNECTIONS} requests already")));
    };
    connection.permit.get_or_init(|| permit);
    if reads && !path.starts_with("/actions/") {
        let late =
            |_| Error::unavailable(format!("the cluster gave no answer within {} s", PATIENCE.as_secs()));
        return timeout(PATIENCE, read(console, connection, &request, path, session)).await.map_err(late)?;
    }
    let actor = session.operator(&request.headers)?;
    let action = path.strip_prefix("/actions/").filter(|_| request.method == Method::POST);
    let action = action
        .ok_or_else(|| Error::wrong("a change is POST /api/v1/actions/NAME; GET /api/v1 lists them"))?;
    let ids = Query::of(&request.uri, "")?.ids()?;
    let body =
        body.ok_or_else(|| Error::wrong(format!("the body is late, or has more than {BODY_BYTES} bytes")))?;
    let fields = serde_json::from_slice(&body)
        .map_err(|error| Error::wrong(format!("the body is no JSON object: {error}")))?;
    let done = match (action, &console.options.playground) {
        ("playground", Some(playground)) => {
            json!({ "done": playground.act(Value::Object(fields)).await.map_err(Error::refused)? })
        }
        _ => actions::run(&*console.view().await?, actor, action, fields).await?,
    };
    Ok(json_response(ids.write(done)))
}

async fn read(
    console: Arc<Console>,
    connection: &Arc<Connection>,
    request: &Parts,
    path: &str,
    session: Session,
) -> Result<Response, Error> {
    let mut segments: Vec<&str> = path.split('/').collect();
    let id = segments.get_mut(2).map_or("", |id| std::mem::replace(id, "{id}"));
    let pattern = segments.join("/");
    let Some((route, parameters)) = READS.into_iter().find(|(route, _)| *route == pattern) else {
        return Err(Error::not_found(format!("there is no {path}; GET /api/v1 lists the routes")));
    };
    let query = &Query::of(&request.uri, parameters)?;
    let (ids, view) = (query.ids()?, &console.view().await?);
    let accepts = |media_type| header(&request.headers, "accept").contains(media_type);
    let answer = match route {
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
            return Ok(view.status.screen(Format::Table).into_response());
        }
        "/overview" => view.overview(),
        "/session" => json!({
            "actor": session.actor,
            "may_change": session.why_not.is_none(),
            "why_not": session.why_not,
            "build": files::build(),
        }),
        "/nodes" => nodes::list(view, query)?,
        "/nodes/{id}" => nodes::show(view, number("datanode", id)?, query).await?,
        "/series" => nodes::series(&console, view, query)?,
        "/regions" => regions::list(view, query).await?,
        "/regions/{id}" => regions::show(view, number("region", id)?).await?,
        "/regions/{id}/history" => regions::history(view, number("region", id)?, query).await?,
        "/keyspaces" => regions::keyspaces(view, query).await?,
        "/keyspaces/{id}" => regions::ranges(view, id, query).await?,
        "/keyspaces/{id}/advice" => regions::advice(view, id, query).await?,
        "/procedures" => regions::procedures(view, query).await?,
        "/events" => events::list(&console.history, view, query).await?,
        _ => index(),
    };
    Ok(json_response(ids.write(answer)))
}

fn index() -> Value {
    let route = |method: &str, path: String, names: &str| json!({ "method": method, "path": path, "parameters": names.split_whitespace().collect::<Value>() });
    let reads = READS.map(|(path, names)| route("GET", format!("/api/v1{path}"), names));
    let changes = actions::ALL.map(|(name, fields)| {
        route("POST", format!("/api/v1/actions/{name}"), &format!("{fields} reason dry_run"))
    });
    json!({ "routes": reads.into_iter().chain(changes).collect::<Value>() })
}

fn json_response(json: String) -> Response {
    ([("content-type", "application/json")], json + "\n").into_response()
}
