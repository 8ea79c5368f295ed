//! Settings as people write them, from the outside: what is meant holds, and what is ignored or cannot work is said.

use std::path::Path;
use std::process::Command;

use metasrv_base::config::setting::{PROGRAM, SETTINGS};
use metasrv_tests::binaries::binary;
use serde_json::Value;

/// Exit code, stdout and stderr of a command with these variables.
fn run(program: &str, arguments: &[&str], environment: &[(&str, &str)]) -> (Option<i32>, String, String) {
    let mut command = Command::new(binary(program));
    let output = command.args(arguments).envs(environment.iter().copied()).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

const CHECK: [&str; 4] = ["config", "check", "--etcd-endpoints", "http://127.0.0.1:2379"];

/// Goal: variables that do nothing are named, and change neither what stands on stdout nor the exit code. Method: one of a
/// person, and one that Kubernetes sets.
#[test]
fn what_is_ignored_is_a_warning() {
    let environment = [("METASRV_REGION_LEASE_MS", "9"), ("METASRV_SERVICE_HOST", "10.0.0.1")];
    let (code, said, warned) = run("metasrv", &CHECK, &environment);
    assert_eq!((code, said.as_str()), (Some(0), "ok\n"), "{warned}");
    assert!(
        warned.contains("METASRV_REGION_LEASE_MS") && !warned.contains("METASRV_SERVICE_HOST"),
        "{warned}"
    );
}

/// Goal: an environment file means the same to each program, whoever wrote it. Method: quotes and line ends around the values, as
/// `docker --env-file` and Windows leave them, and empty ones.
#[test]
fn an_environment_file_may_have_quotes_and_line_ends() {
    let environment = [
        ("METASRV_GRPC_ADDR", "\"127.0.0.1:3012\""),
        ("METASRV_NAME", "m1\r"),
        ("METASRV_PREFIX", " /blue "),
        ("METASRV_LOG_LEVEL", "warn, metasrv=debug\r"),
        ("METASRV_EMBEDDED", ""),
    ];
    let (code, shown, why) =
        run("metasrv", &["config", "show", CHECK[2], CHECK[3], "-o", "json"], &environment);
    assert_eq!(code, Some(0), "{why}");
    for value in ["\"127.0.0.1:3012\"", "\"m1\"", "\"/blue\""] {
        assert!(shown.contains(value), "{value} is not in {shown}");
    }
    let environment =
        [("DATANODE_NODE_ID", "\"1\"\r"), ("DATANODE_WEIGHT", ""), ("DATANODE_SUPERVISED", "1")];
    let (code, _, why) = run("datanode", &["run", "--data", "d"], &environment);
    assert_eq!((code, why.lines().count()), (Some(64), 1), "{why}");
    assert!(why.contains("--metasrv: must be set, or DATANODE_METASRV"), "{why}");
    let environment = [("METACTL_TLS_CA", ""), ("METACTL_METASRV", "\"fd00::1:3002\"")];
    let (code, _, why) = run("metactl", &["status"], &environment);
    assert_eq!(code, Some(2), "{why}");
    assert!(why.contains("METACTL_METASRV") && why.contains("write [fd00::1]:3002"), "{why}");
}

/// Returns the value that `metasrv config show` prints for a setting, when run in `directory`.
fn shown_value(directory: &Path, environment: &[(&str, &str)], name: &str) -> Value {
    let mut command = Command::new(binary("metasrv"));
    command.args(["config", "show", "-o", "json"]).current_dir(directory).env("HOME", "/home/ops");
    let output = command.envs(environment.iter().copied()).output().unwrap();
    assert!(output.status.success(), "{environment:?}: {output:?}");
    let rows: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    rows.into_iter().find(|row| row["name"] == name).unwrap()["value"].clone()
}

/// Goal: a path means what it would mean in a shell, but data that a released version stored under the literal
/// name is still found. Method: `config show` before and after the literal directory exists.
#[test]
fn a_path_is_expanded_unless_it_exists_under_its_literal_name() {
    let directory = tempfile::tempdir().unwrap();
    let shown = |written| shown_value(directory.path(), &[("METASRV_EMBEDDED", written)], "embedded");
    assert_eq!(shown("~/meta"), "/home/ops/meta");
    for written in ["~/meta", "meta # data"] {
        std::fs::create_dir_all(directory.path().join(written)).unwrap();
        assert_eq!(shown(written), written);
    }
    let (code, _, why) = run("metasrv", &["config", "check", "--embedded", "~other/meta"], &[]);
    assert!(code == Some(64) && why.contains("absolute path"), "{why}");
}

/// Goal: Helm can render `off` as `false`. Method: every setting that has the value `off`.
#[test]
fn false_is_accepted_wherever_off_is() {
    let switches = SETTINGS.iter().filter(|setting| setting.value.split('|').any(|value| value == "off"));
    for name in switches.map(|setting| setting.name) {
        let environment = [("METASRV_EMBEDDED", "meta"), (&PROGRAM.variable(name), "false")];
        assert_eq!(shown_value(Path::new("/"), &environment, name), "off", "{name}");
    }
    let (code, _, why) =
        run("metasrv", &CHECK, &[("METASRV_LOG_LEVEL", "false"), ("METASRV_CONSOLE", "true")]);
    assert_eq!(code, Some(0), "{why}");
}

/// Goal: two builds of one version can be told apart. Method: `--version` of each program, against the commit that the build was
/// given, as in CI. A debug build that was given none shows none.
#[test]
fn every_program_shows_its_commit() {
    let suffix = std::env::var("GIT_COMMIT").ok().and_then(|commit| Some(format!(" ({})", commit.get(..7)?)));
    for program in ["metasrv", "metactl", "datanode"] {
        let (_, version, _) = run(program, &["--version"], &[]);
        assert_eq!(
            version,
            format!("{program} {}{}\n", env!("CARGO_PKG_VERSION"), suffix.as_deref().unwrap_or(""))
        );
    }
}

/// Goal: only a release build takes its commit from the repository, and is rebuilt after a commit. Method: runs the build script.
#[test]
fn only_a_release_build_asks_the_repository() {
    let (directory, package) =
        (tempfile::tempdir().unwrap(), Path::new(env!("CARGO_MANIFEST_DIR")).join("../metasrv"));
    let stdout = |command: &mut Command| {
        String::from_utf8(command.current_dir(&package).output().unwrap().stdout).unwrap()
    };
    let script = directory.path().join("build");
    stdout(Command::new("rustc").args(["--edition=2024", "build.rs", "-o"]).arg(&script));
    // Sources without a repository have no commit.
    let head = stdout(Command::new("git").args(["rev-parse", "HEAD"]));
    for (profile, commit) in [("release", head.trim()), ("debug", "")] {
        let printed = stdout(Command::new(&script).env("PROFILE", profile));
        assert!(printed.ends_with(&format!("BUILD_COMMIT={commit}\n")), "{profile}: {printed}");
        assert_eq!(printed.contains("HEAD\n"), !commit.is_empty(), "{profile}: {printed}");
    }
}

/// Goal: a `#` never cuts a path short. Method: give a datanode and a replica the new directory `disk #2`.
#[test]
fn an_ambiguous_path_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = format!("{}/disk #2", directory.path().display());
    let datanode = ["run", "--node-id", "1", "--metasrv", "127.0.0.1:1"];
    for (program, arguments, variable) in
        [("datanode", &datanode[..], "DATANODE_DATA"), ("metasrv", &["config", "check"], "METASRV_EMBEDDED")]
    {
        let (code, _, why) = run(program, arguments, &[(variable, &path)]);
        assert!(code == Some(64) && why.contains(&format!("{variable}: has a ` #`")), "{why}");
    }
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}
