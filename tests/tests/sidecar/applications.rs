//! Other people's servers with their default settings, each with its own client. The programs are in tests/applications.

use std::path::{Path, PathBuf};

use metasrv_tests::binaries::target_directory;
use metasrv_tests::manifests::tools::top;
use metasrv_tests::process::Process;
use metasrv_tests::secured::Secured;
use metasrv_tests::sidecar::{Apps, Sidecar, public_addr};
use metasrv_tests::skip;
use metasrv_tests::wait::eventually;
use rustix::process::Signal;

use super::LONG;

/// Two sidecars with TLS between them, and their public addresses.
struct Pair {
    sidecars: Vec<Sidecar>,
    addrs: Vec<String>,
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
        let site = Secured::start_with(&["--initial-fencing=on"], 0).await;
        let mut apps = Apps::new(site.directory(), &format!("{} --keyspace app", site.enrol_sidecars("app")));
        let (mut pair, [option, script]) =
            (Pair { sidecars: Vec::new(), addrs: Vec::new(), site }, shell(server));
        for (addr, public) in [public_addr(), public_addr()] {
            let sidecar = apps.spawn_command(&format!("{flags} {public}"), &["sh", &option, &script]);
            pair.sidecars.push(sidecar.joined().await);
            pair.addrs.push(addr);
        }
        pair.site.command("wait --for healthy --keyspace app --timeout 25s").await.unwrap();
        Some(pair)
    }
}

/// Runs a server, and `client` against it.
async fn works(flags: &str, server: &str, client: &str) {
    let Some(mut pair) = Pair::start(&format!("--no-hooks --regions 2 {flags}"), server).await else {
        return;
    };
    let arguments = shell(&format!("{client} {}", pair.addrs.join(" ")));
    let mut client = Process::start("client", Path::new("sh"), arguments, pair.site.directory());
    assert!(client.ended(2 * LONG).await.success(), "{}", client.log());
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
