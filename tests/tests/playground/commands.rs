//! The commands that the playground, the README and the first tutorial offer, run as printed.
//! `tests/manual/tutorials.py` runs the remaining steps of those pages.

use std::path::Path;
use std::process::{Command, Output};

use metasrv_tests::binaries::binary;
use metasrv_tests::console::{Http, link_of};
use metasrv_tests::manifests::tools::top;
use metasrv_tests::process::Process;
use metasrv_tests::skip;
use metasrv_tests::wait::eventually;
use rustix::process::Signal;

use super::{LONG, Place, Playground, says, text};

/// Fails a script unless the line before it set both addresses. Later commands would use the default address.
const REQUIRE_EXPORT: &str = ": \"${METACTL_METASRV:?}\" \"${DATANODE_METASRV:?}\"";

/// Returns a command for `program` with the environment of a new user, who has the programs in `PATH`.
fn as_new_user(place: &Place, program: &str) -> Command {
    let path =
        format!("{}:{}", binary("metactl").parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new(program);
    command.env_clear().env("PATH", path).env("METASRV_PLAYGROUND_DIR", &place.dir);
    command
}

/// Runs `lines` in a new shell. All must succeed. Returns their stdout.
fn shell(place: &Place, lines: &[&str]) -> String {
    let script = lines.join("\n");
    let output = as_new_user(place, "sh").args(["-ec", &script]).output().unwrap();
    assert!(output.status.success(), "{script}\n{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// Runs the printed export, put, get and status commands, and those that the console shows.
async fn run_printed_commands(playground: &Playground) {
    playground.says(&["playground kill d1"]).await;
    let (log, place) = (playground.process.log(), &playground.place);
    let mut printed = log.lines().skip_while(|line| *line != "Try in a second terminal:").skip(1);
    let [export, put, get, status] = [(); 4].map(|()| printed.next().unwrap());
    assert!(export.starts_with("export METACTL_METASRV=") && export.contains(" DATANODE_METASRV="), "{log}");
    assert_eq!(place.done("env").trim_end(), export);
    assert!(shell(place, &[export, put, get]).ends_with("world\n"));
    assert!(shell(place, &[export, status]).contains("HEALTHY"));

    let api = Http::behind(&link_of(&playground.process).await);
    let overview = api.until("/overview?snapshot=true", |it| it["playground"]["metactl"].is_string()).await;
    assert_eq!(overview["playground"]["try"], serde_json::json!([export, put, get]));
    let metactl = overview["playground"]["metactl"].as_str().unwrap();
    assert!(metactl.contains(" --metasrv 127.0.0.1:"), "{metactl}");
    shell(place, &[&format!("{metactl} node cordon 1 --reason TEXT"), &format!("{metactl} node uncordon 1")]);
}

/// Returns whether the test must be skipped, given the result of a trial run of `unshare`.
fn lacks_namespace(trial: std::io::Result<Output>) -> bool {
    let why = |error| {
        format!("cannot use a user namespace; install iproute2 and run `sudo -E make test-all`: {error}")
    };
    skip::unless(match trial {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(why(text(&output.stderr))),
        Err(error) => Err(why(error.to_string())),
    })
}

async fn fencing_state(place: &Place) -> String {
    let shown = shell(place, &[&place.done("env"), REQUIRE_EXPORT, "metactl fencing show -o json"]);
    serde_json::from_str::<serde_json::Value>(&shown).unwrap()["storages"][0]["kind"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Goal: the commands of the playground, its console, the README and the tutorial's table work against a
/// default playground.
/// Method: each is run by a shell, as printed.
#[tokio::test(flavor = "multi_thread")]
async fn the_printed_commands_and_those_of_the_readme_work() {
    let playground = Playground::start(&[]);
    run_printed_commands(&playground).await;
    let place = &playground.place;
    assert_eq!(fencing_state(place).await, "fences");

    let readme = std::fs::read_to_string(top().join("README.md")).unwrap();
    let typed = readme.lines().filter_map(|line| line.strip_prefix("$ "));
    let mut typed = typed.skip_while(|command| !command.starts_with("eval "));
    let [eval, put, get] = [(); 3].map(|()| typed.next().unwrap());
    let run = |command: &str| shell(place, &[eval, REQUIRE_EXPORT, command]);
    run(put);
    assert!(run(get).ends_with("world\n"));
    eventually(LONG, "top names the hot key", async || {
        let shown = run("metactl top");
        if shown.contains("popular") { Ok(()) } else { Err(shown) }
    })
    .await;
    let tutorial = std::fs::read_to_string(top().join("docs/start/first-cluster.md")).unwrap();
    let table = tutorial.lines().skip_while(|line| *line != "| Goal | Command |");
    let rows = table.take_while(|line| !line.is_empty());
    let quoted = rows.flat_map(|row| row.split('`').skip(1).step_by(2));
    let commands: Vec<&str> =
        quoted.filter(|it| it.starts_with("metactl ") || it.starts_with("metasrv ")).collect();
    assert!(commands.contains(&"metactl node drain 2 --wait") && commands.len() >= 9, "{commands:?}");
    for command in commands {
        run(command);
    }
    playground.says(&["datanode 4 now has"]).await;
    playground.process.signal(Signal::TERM);
    let (status, said) = playground.ended().await;
    assert!(status.success() && said.ends_with(" 0 lost\n"), "{said}");
}

/// Goal: the printed commands carry the certificates, also from a directory whose name needs quotes.
#[tokio::test(flavor = "multi_thread")]
async fn the_printed_commands_work_with_tls() {
    let mut place = Place::new();
    place.dir.set_file_name("it's here");
    let process = place.start("playground", &[], &["--embedded", "--tls"]);
    let playground = Playground { process, place };
    run_printed_commands(&playground).await;
    playground.place.done("add");
    playground.says(&["datanode 4 joined"]).await;
}

/// Goal: on a file system where the storage cannot fence, the playground falls back to leases.
/// Method: ramfs, which is not known to be local, in a mount namespace.
#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_cannot_fence_falls_back_to_leases() {
    let place = Place::new();
    let mount_point = place.top.path().join("ramfs");
    std::fs::create_dir(&mount_point).unwrap();
    let on_ramfs = |command: &str| {
        let script = format!("mount -t ramfs none \"$1\" && export TMPDIR=\"$1\" && exec {command}");
        let mut unshare = Command::new("unshare");
        unshare.args(["-rm", "sh", "-c", &script]).arg(binary("metasrv")).arg(&mount_point);
        unshare.env_remove("METASRV_PLAYGROUND_DIR").output()
    };
    if lacks_namespace(on_ramfs("true")) {
        return;
    }

    let default = on_ramfs("\"$0\" playground --embedded --for 3s").unwrap();
    let shown = text(&default.stdout);
    assert!(default.status.success(), "{shown}{}", text(&default.stderr));
    assert!(
        shown.contains("The storage uses leases, because") && shown.contains("writable (12 of 12)"),
        "{shown}"
    );
}

/// Goal: without the export command, `metactl` uses the playground on a terminal and reports that. A script is
/// never redirected. Method: a network namespace, in which nothing can listen at the default address.
#[tokio::test(flavor = "multi_thread")]
async fn metactl_falls_back_to_the_playground_only_on_a_terminal() {
    let place = Place::new();
    if lacks_namespace(Command::new("unshare").args(["-rn", "ip", "link"]).output()) {
        return;
    }
    let (metasrv, dir) = (binary("metasrv").display().to_string(), place.dir.display().to_string());
    let script = "ip link set lo up && exec \"$0\" playground --embedded --dir \"$1\"";
    let words = ["-rn", "sh", "-c", script, &metasrv, &dir];
    let playground = Process::start("playground", Path::new("unshare"), words, place.top.path());
    says(&playground, &["every region is writable"]).await;
    let inside = |words: &[&str]| -> Output {
        let enter = ["--target", &playground.id().to_string(), "--user", "--net", "--preserve-credentials"];
        as_new_user(&place, "nsenter").args(enter).args(words).output().unwrap()
    };

    let scripted = inside(&["metactl", "node", "drain", "2", "--timeout", "3s"]);
    assert_eq!(scripted.status.code(), Some(3), "{}", text(&scripted.stderr));
    assert!(text(&scripted.stderr).contains("metasrv playground env"), "{}", text(&scripted.stderr));
    let typed = inside(&["script", "-qec", "metactl node drain 2 --wait", "/dev/null"]);
    let shown = text(&typed.stdout);
    assert!(typed.status.success() && shown.contains("using the playground at 127.0.0.1:"), "{shown}");
    assert!(playground.terminate(LONG).await.success());
}
