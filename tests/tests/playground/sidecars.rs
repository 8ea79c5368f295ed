//! Runs each command of examples/sidecar/README.md, and examples/chat, against a playground.

use std::collections::BTreeSet;
use std::path::Path;

use metasrv_tests::binaries::{binary, target_directory};
use metasrv_tests::browser::{Browser, ENTER};
use metasrv_tests::http::Client;
use metasrv_tests::manifests::tools::top;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::skip;
use metasrv_tests::wait::eventually;

use super::{LONG, Playground};

fn polled_feeds(worker: &Process) -> BTreeSet<String> {
    worker
        .log()
        .lines()
        .filter_map(|line| Some(line.strip_prefix("polled ")?.split(' ').next()?.to_owned()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_example_of_the_sidecar_runs_with_one_command() {
    let (examples, tools) = (top().join("examples/sidecar"), target_directory().join("languages"));
    if skip::unless(tools.join("bin/go").exists().then_some(()).ok_or("run `make languages`".to_owned())) {
        return;
    }
    let playground = Playground::start(&["--embedded"]);
    playground.says(&["regions writable 12/12"]).await;
    let (variables, addr) = (playground.place.done("env"), format!("127.0.0.1:{}", free_port()));
    let page = std::fs::read_to_string(examples.join("README.md")).unwrap();
    let commands: Vec<&str> = page.lines().filter(|line| line.starts_with("datanode sidecar")).collect();
    assert_eq!(commands.len(), 4);
    let mut previous: Option<Process> = None;
    for command in commands {
        let file = command.rsplit(' ').next().unwrap();
        let source = std::fs::read_to_string(examples.join(file)).unwrap();
        assert!(source.lines().count() <= 50 && source.contains(command), "{file}");
        // Go compiles its standard library at the first run, which can take minutes on a busy machine.
        let script = format!(
            "{variables}\nexport PATH={}:{1}/bin:$PATH GOCACHE={1}/cache DATANODE_START_TIMEOUT=10m; cd {2}; exec {3}",
            binary("datanode").parent().unwrap().display(),
            tools.display(),
            examples.display(),
            command.replace("127.0.0.1:7001", &addr)
        );
        let sidecar = Process::start(file, Path::new("sh"), ["-c", &script], playground.place.top.path());
        let has_joined = async || sidecar.log().contains("has joined").then_some(()).ok_or("it has not");
        eventually(3 * LONG, "the sidecar joins", has_joined).await;
        if let Some(previous) = previous.take() {
            assert_eq!(previous.terminate(LONG).await.code(), Some(0));
        }
        if command.contains("--work") {
            let polls_all =
                async || Some(polled_feeds(&sidecar).len()).filter(|it| *it == 20).ok_or("it has not");
            eventually(LONG, &format!("{file} polls every feed"), polls_all).await;
        } else {
            let client = Client::new(&addr);
            let put = async || {
                client
                    .request("PUT", "/cache/a%2Fb", "1815")
                    .await?
                    .body
                    .parse::<u32>()
                    .map_err(|it| it.to_string())
            };
            assert_eq!(eventually(LONG, "the cache stores a value", put).await, 1815);
            assert_eq!(client.request("GET", "/cache/a%2fb", "").await.unwrap().body, "1815");
            assert_eq!(client.request("GET", "/cache/a", "").await.unwrap().status, 404);
        }
        previous = Some(sidecar);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_shows_the_example_of_the_readme() {
    let tools = target_directory().join("applications/bin");
    if skip::unless(tools.join("uvicorn").exists().then_some(()).ok_or("run `make applications`".to_owned()))
    {
        return;
    }
    let (playground, browser) = (Playground::start(&["--embedded"]), Browser::start().await);
    let console = playground.says(&["console", "http://"]).await;
    playground.says(&["regions writable 12/12"]).await;
    let readme = std::fs::read_to_string(top().join("README.md")).unwrap();
    let between = |start: &str, end: &str| readme.split_once(start).unwrap().1.split_once(end).unwrap().0;
    std::fs::write(playground.place.top.path().join("app.py"), between("```python\n", "```")).unwrap();
    let (variables, datanode) = (playground.place.done("env"), binary("datanode"));
    let start = |host: &str| {
        let script = format!(
            "{variables}\nexport PATH={}:$PATH DATANODE_HOST={host}; port={}; exec {} sidecar {}",
            tools.display(),
            free_port(),
            datanode.display(),
            between("    datanode sidecar ", " >app-")
        );
        Process::start(host, Path::new("sh"), ["-c", &script], playground.place.top.path())
    };
    let _sidecars = ["vm", "ip-10-42-117-203.eu-central-1.compute.internal"].map(start);
    playground.says(&["3/3 datanodes connected, 2 sidecars", "regions writable 20/20"]).await;
    let url = console.split_whitespace().find(|word| word.starts_with("http://")).unwrap();
    browser.open(url).await;
    for (page, name) in [
        ("/", "overview"),
        ("/keyspaces/rooms", "keyspace"),
        ("/regions", "regions"),
        ("/history", "history"),
        ("/nodes", "nodes"),
    ] {
        browser.go(page).await;
        browser.shows("main", &["rooms@vm/"]).await;
        browser.check_layout(&format!("readme-{name}")).await;
    }
    browser.click("main td a:has(.name)").await;
    browser.shows("#port-probe", &["not used", "reports its application's exit"]).await;
    browser.shows("#may-stop", &["rooms@", "can be stopped now", "open streams"]).await;
    browser.check_layout("readme-sidecar").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chat_keeps_its_history_through_a_rolling_restart() {
    let python = target_directory().join("applications/bin/python");
    if skip::unless(python.exists().then_some(()).ok_or("run `make applications`".to_owned())) {
        return;
    }
    let (playground, ports) = (Playground::start(&["--embedded"]), [free_port(), free_port()]);
    playground.says(&["regions writable 12/12"]).await;
    let script = format!(
        "mkfifo keys; METASRV_PLAYGROUND_DIR={} PATH={}:$PATH CHAT_PYTHON={} CHAT_PORTS='{} {}' CHAT_RESTART_SECONDS=3600 exec {} <>keys",
        playground.place.dir.display(),
        binary("datanode").parent().unwrap().display(),
        python.display(),
        ports[0],
        ports[1],
        top().join("examples/chat/run.sh").display()
    );
    let browser = Browser::start().await;
    let chat = Process::start("chat", Path::new("sh"), ["-c", &script], playground.place.top.path());
    chat.wait_for_log("open http://").await;
    let mut tabs = Vec::new();
    for (port, message) in ports.into_iter().zip(["from ada", "<b>from bob"]) {
        tabs.push(browser.new_tab().await);
        browser.open(&format!("http://127.0.0.1:{port}")).await;
        browser.shows("#state", &["Served by"]).await;
        browser.click("input").await;
        browser.keys(&format!("{message}{ENTER}")).await;
        browser.shows("ol", &["from ada", message]).await;
    }
    let before = browser.shows("#state", &["Served by"]).await;
    std::fs::write(playground.place.top.path().join("keys"), "\n\n").unwrap();
    for port in ports {
        chat.wait_for_log(&format!("restarted the sidecar on port {port}")).await;
    }
    for tab in &tabs {
        browser.switch_to(tab).await;
        browser.until(&format!("!$('button').disabled && $('#state').innerText != {before:?}")).await;
        browser.shows("ol", &["from ada\n<b>from bob"]).await;
    }
    chat.terminate(LONG).await;
}
