//! Other people's servers with their default settings, each with its own client. The programs are in tests/applications.

use std::path::{Path, PathBuf};

use futures_util::{StreamExt as _, stream};
use metasrv_tests::binaries::target_directory;
use metasrv_tests::http::{Reply, get};
use metasrv_tests::manifests::tools::top;
use metasrv_tests::nginx::Nginx;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::secured::Secured;
use metasrv_tests::sidecar::{Apps, Sidecar, public_addr};
use metasrv_tests::skip;
use metasrv_tests::wait::eventually;
use rustix::process::Signal;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::{LONG, Site};

/// Two sidecars with TLS between them, and their public addresses.
struct Pair {
    sidecars: Vec<Sidecar>,
    addrs: Vec<String>,
    /// The addresses of their `/metrics`.
    status_addrs: Vec<String>,
    site: Secured,
}

fn python() -> PathBuf {
    target_directory().join("applications/bin/python")
}

/// Returns the arguments of a shell that runs Python in the directory of the programs.
fn shell(arguments: &str) -> [String; 2] {
    let (directory, python) = (top().join("tests/applications"), python());
    ["-c".to_owned(), format!("cd {} && exec {} -B {arguments}", directory.display(), python.display())]
}

impl Pair {
    /// Returns `None` if the test must be skipped.
    async fn start(flags: &str, server: &str) -> Option<Pair> {
        if skip::unless(python().exists().then_some(()).ok_or("run `make applications`".to_owned())) {
            return None;
        }
        let site = Secured::start(1, 0).await;
        let mut apps = Apps::new(site.directory(), &format!("{} --keyspace app", site.enrol_sidecars("app")));
        let (mut pair, [option, script]) =
            (Pair { sidecars: Vec::new(), addrs: Vec::new(), status_addrs: Vec::new(), site }, shell(server));
        for (addr, public) in [public_addr(), public_addr()] {
            let status = format!("127.0.0.1:{}", free_port());
            let sidecar = apps
                .spawn_command(&format!("{flags} {public} --http-addr {status}"), &["sh", &option, &script]);
            pair.status_addrs.push(status);
            pair.sidecars.push(sidecar.joined().await);
            pair.addrs.push(addr);
        }
        pair.site.command("wait --for healthy --keyspace app --timeout 25s").await.unwrap();
        Some(pair)
    }

    /// Starts a grpcio server with one region and default settings. The first sidecar owns the region.
    async fn start_grpc() -> Option<Pair> {
        let pair = Pair::start("--no-hooks --regions 1 --app-http2 --key header:room", "grpc_app.py").await?;
        pair.site.command(&format!("node drain {} --wait", pair.sidecars[1].id)).await.unwrap();
        pair.shows_metric(0, "datanode_shard_regions 1").await;
        Some(pair)
    }

    /// Runs a Python client to its successful end.
    async fn run(&self, client: &str) {
        let mut client = Process::start("client", Path::new("sh"), shell(client), self.site.directory());
        assert!(client.ended(8 * LONG).await.success(), "{}", client.log());
    }

    async fn shows_metric(&self, sidecar: usize, line: &str) {
        eventually(LONG, line, async || {
            let metrics = get(&self.status_addrs[sidecar], "/metrics").await?.body;
            if metrics.lines().any(|it| it == line) { Ok(()) } else { Err(metrics) }
        })
        .await;
    }
}

/// Runs a server, and `client` against it.
async fn works(flags: &str, server: &str, client: &str) {
    let Some(mut pair) = Pair::start(&format!("--no-hooks --regions 2 {flags}"), server).await else {
        return;
    };
    pair.run(&format!("{client} {}", pair.addrs.join(" "))).await;
    for sidecar in &mut pair.sidecars {
        assert!(sidecar.process.is_running(), "{}", sidecar.process.log());
    }
    for sidecar in pair.sidecars {
        assert_eq!(sidecar.process.terminate(LONG).await.code(), Some(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fastapi_on_uvicorn() {
    works("--route /rooms/{key}", "-m uvicorn fastapi_app:app --port $PORT", "fastapi_app.py").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn django_on_gunicorn() {
    works("--key host", "-m gunicorn --bind 127.0.0.1:$PORT django_app", "django_app.py").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn yjs_on_pycrdt() {
    works("--route /{key}", "yjs_app.py", "yjs_app.py").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mcp_with_sessions() {
    works("--key header:Authorization", "-m uvicorn mcp_app:app --port $PORT", "mcp_app.py").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grpcio() {
    works("--app-http2 --key header:room --call-timeout 3s", "grpc_app.py", "grpc_app.py").await;
}

/// Calls a method of grpc_app.py with tonic, and returns the stream of replies.
async fn call(channel: &Channel, method: &str) -> Result<tonic::Streaming<u32>, tonic::Status> {
    let (mut client, mut request) = (Grpc::new(channel.clone()), tonic::Request::new(7_u32));
    request.metadata_mut().insert("room", "a".parse().unwrap());
    client.ready().await.unwrap();
    let path = format!("/test.Rooms/{method}").parse().unwrap();
    Ok(client.server_streaming(request, path, ProstCodec::default()).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_calls_of_each_client_pass_beside_a_stream() {
    let has_h2load = std::process::Command::new("h2load").arg("--version").output();
    if skip::unless(has_h2load.map(drop).map_err(|_| "run `make h2load`".to_owned())) {
        return;
    }
    let Some(pair) = Pair::start_grpc().await else { return };
    let url = format!("http://{}", pair.addrs[1]);
    let channel = Channel::from_shared(url.clone()).unwrap().connect().await.unwrap();
    let bystander = tokio::spawn(
        call(&channel, "Repeat").await.unwrap().take_while(|it| std::future::ready(it.is_ok())).count(),
    );

    let echo = async |_| {
        let mut replies = call(&channel, "Echo").await.unwrap();
        assert_eq!([replies.message().await.unwrap(), replies.message().await.unwrap()], [Some(7), None]);
    };
    stream::iter(0..10_000).for_each_concurrent(8, echo).await;
    pair.run(&format!("grpc_app.py many {}", pair.addrs[1])).await;
    std::fs::write(pair.site.directory().join("message"), b"\0\0\0\0\x01x").unwrap();
    let line = format!(
        "-n 10000 -m 8 -d message -H room:a -H te:trailers -H content-type:application/grpc {url}/test.Rooms/Echo"
    );
    let mut h2load = Process::start("h2load", Path::new("h2load"), line.split(' '), pair.site.directory());
    h2load.ended(8 * LONG).await;
    // A failure in gRPC has status 200 too, but no message.
    assert!(
        ["10000 succeeded", "(60000) data"].iter().all(|it| h2load.log().contains(it)),
        "{}",
        h2load.log()
    );
    assert!(!bystander.is_finished());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_grpc_stream_outlasts_the_default_call_timeout() {
    let Some(pair) = Pair::start_grpc().await else { return };
    let takes_no_request_s_slot = async {
        for sidecar in 0..2 {
            pair.shows_metric(sidecar, "datanode_shard_streams 1").await;
            pair.shows_metric(sidecar, "datanode_shard_requests 0").await;
        }
    };
    let client = format!("grpc_app.py wait_quietly {}", pair.addrs[1]);
    tokio::join!(pair.run(&client), takes_no_request_s_slot);
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_errors_count_for_health() {
    let Some(pair) = Pair::start_grpc().await else { return };
    let client = format!("grpc_app.py fail_each_way {}", pair.addrs[1]);
    pair.run(&client).await;
    pair.shows_metric(0, r#"datanode_shard_errors_total{kind="failed",operation="request"} 2"#).await;
    pair.shows_metric(0, r#"datanode_shard_errors_total{kind="rejected",operation="request"} 1"#).await;
    eventually(2 * LONG, "status reports the region", async || {
        pair.run(&client).await;
        let status = pair.site.metactl("admin", "status -o json").await.data;
        if status.contains("requests_fail") { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_nginx_a_download_that_a_move_cuts_off_fails_in_curl() {
    let mut site = Site::start("5s", "").await;
    let (first, second) = site.pair("--route /keys/{key} --regions 1", 1).await;
    let mut downloads = Vec::new();
    for (name, sidecar) in [("owner", &first), ("other", &second)] {
        let nginx = Nginx::start("", &format!("location / {{ proxy_pass http://{}; }}", sidecar.addr)).await;
        let line = format!("--silent --no-buffer http://127.0.0.1:{}/keys/a/rows", nginx.port);
        let curl = Process::start(name, Path::new("curl"), line.split(' '), site.cluster.directory());
        curl.wait_for_log("row").await;
        downloads.push((curl, nginx));
    }
    site.metactl(&format!(
        "region migrate {} --to {} --wait",
        site.apps.calls("open")[0].region(),
        second.id
    ))
    .await;
    for (mut curl, _nginx) in downloads {
        assert_eq!(curl.ended(LONG).await.code(), Some(18), "the code of a partial file");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manuals_nginx_passes_everything_and_keeps_a_session_on_one_process() {
    let server = "-m uvicorn fastapi_app:app --port $PORT";
    let Some(pair) = Pair::start("--no-hooks --regions 8 --key header:X-Route", server).await else {
        return;
    };
    let page = std::fs::read_to_string(top().join("docs/build/sidecar.md")).unwrap();
    let mut blocks = page.split("```nginx\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let (http, location) = blocks.next().unwrap().split_once("server {\n    listen 80;").unwrap();
    let http = http.replace("10.0.0.1:8080", &pair.addrs[0]).replace("10.0.0.2:8080", &pair.addrs[1]);
    let location = location.trim_end().strip_suffix('}').unwrap();
    let (map, cookie) = blocks.next().unwrap().split_once('\n').unwrap();

    // With one key for all requests, the client's checks expect one process.
    let with = |lines: &str| location.replacen('{', &format!("{{ {lines}"), 1);
    let nginx = Nginx::start(&http, &with("proxy_set_header X-Route one;")).await;
    pair.run(&format!("fastapi_app.py 127.0.0.1:{}", nginx.port)).await;

    let nginx = Nginx::start(&format!("{http} {map}"), &with(cookie)).await;
    for _ in 0..10 {
        let first = nginx.client().send("GET", "/rooms/a", String::new()).await;
        let issued = first.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap();
        let visitor = nginx.client().with("cookie", issued);
        let first = Reply::read(first).await.unwrap();
        assert_eq!(first.status, 200, "{}", first.body);
        for _ in 0..3 {
            let next = Reply::read(visitor.send("GET", "/rooms/a", String::new()).await).await.unwrap();
            assert_eq!(next.body, first.body);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn apscheduler() {
    let Some(mut pair) = Pair::start("--while-owner --regions 1", "scheduler_app.py").await else { return };
    let has_run = |sidecar: &Sidecar| sidecar.process.log().contains("the job has run");
    let owner =
        eventually(LONG, "a job runs", async || pair.sidecars.iter().position(has_run).ok_or("none has"))
            .await;
    let mut owner = pair.sidecars.remove(owner);
    assert!(!pair.sidecars[0].process.log().contains("started the application"));
    owner.process.signal(Signal::HUP);
    assert_eq!(owner.process.ended(LONG).await.code(), Some(0));
    pair.sidecars[0].process.wait_for_log("the job has run").await;
}
