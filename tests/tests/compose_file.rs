//! compose.yaml without an engine: docker-compose reads it, and it fits the programs that it starts. `make test-compose` runs
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use metasrv_tests::manifests::container::Container;
use metasrv_tests::manifests::services::{findings, made_once, over};
use metasrv_tests::manifests::tools::{etcd_settings, output, parse, tool, top};
use metasrv_tests::skip;
use serde_json::{Value, json};

fn read(path: &str) -> String {
    std::fs::read_to_string(top().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn file() -> Value {
    parse(&read("deploy/compose/compose.yaml")).unwrap().remove(0)
}

/// The file with certificates over it.
fn secured() -> Value {
    over(&file(), &parse(&read("deploy/compose/compose.tls.yaml")).unwrap().remove(0))
}

/// The variables of `.env`.
fn variables() -> BTreeSet<String> {
    let text = read("deploy/compose/.env");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| Some(line.split_once('=')?.0.to_owned())).collect()
}

/// Goal: what starts fits together. Method: every service's line, variables, files, health check and names against the
/// binaries and the other services.
#[test]
fn services_fit_the_programs_and_one_another() {
    let found = findings(&file(), &variables());
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Goal: the same for the cluster on a bucket. Its S3 server is not our program, so only `make test-compose` checks that.
#[test]
fn services_on_a_bucket_fit_too() {
    let mut found =
        findings(&parse(&read("deploy/compose/compose.s3.yaml")).unwrap().remove(0), &variables());
    found.retain(|finding| !finding.starts_with("s3:"));
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Goal: the same with certificates. Method: the service that makes them is run, and all others find in its volume what they are
/// started with; and mistakes in it are found.
#[test]
fn services_with_certificates_fit_too() {
    let right = secured();
    let found = findings(&right, &variables());
    assert!(found.is_empty(), "{}", found.join("\n"));
    let mistakes = [
        ("/services/certificates/command/0", json!("certs"), "certs"),
        (
            "/services/metasrv-2/environment/METASRV_TLS_KEY",
            json!("/etc/metasrv/tls/admin.key"),
            "tls-certificate",
        ),
        (
            "/services/metasrv-3/environment/METASRV_TLS_CA",
            json!("/etc/metasrv/tls/root.pem"),
            "/etc/metasrv/tls/root.pem",
        ),
        ("/services/datanode-1/depends_on/certificates/condition", json!("service_started"), "or done"),
        ("/services/metasrv-1/healthcheck/test/2", json!("helth"), "helth"),
    ];
    for (pointer, mistake, said) in mistakes {
        let mut wrong = right.clone();
        *wrong.pointer_mut(pointer).unwrap_or_else(|| panic!("there is no {pointer}")) = mistake;
        let found = findings(&wrong, &variables()).join("\n");
        assert!(found.contains(said), "{pointer}: {said:?} is not among\n{found}");
    }
}

/// Goal: with certificates, no service allows plaintext, and no datanode can issue certificates or act as an operator. Method: the
/// variables and the mounted files of each service.
#[test]
fn no_datanode_gets_the_key_of_the_ca() {
    let file = secured();
    let volumes = made_once(&file["services"]["certificates"]).unwrap();
    for (name, service) in file["services"].as_object().unwrap() {
        let container = Container::of_service(name, service, &volumes);
        let allows = container.environment.iter().find(|(name, _)| name.ends_with("_ALLOW_PLAINTEXT"));
        assert!(allows.is_none_or(|(_, value)| value == "false"), "{name}");
        if container.program() == "datanode" {
            let keys = Vec::from_iter(container.files.keys().filter(|path| path.ends_with(".key")));
            assert!(
                !keys.is_empty() && keys.iter().all(|path| path.contains("/datanode-")),
                "{name}: {keys:?}"
            );
        }
    }
}

/// Goal: `findings` finds what it is there for. Method: one mistake at a time in a file that is right.
#[test]
fn a_mistake_in_the_file_is_found() {
    let mistakes = [
        ("/services/metasrv-1/command/0", json!("server"), "server"),
        ("/services/metasrv-1/healthcheck/test/2", json!("helth"), "helth"),
        ("/services/metasrv-1/environment/METASRV_CONFIG", json!("/etc/metasrv.toml"), "/etc/metasrv.toml"),
        ("/services/metasrv-1/stop_grace_period", json!("9s"), "may need 10 s"),
        ("/services/metasrv-2/ports/0", json!("3002:3002"), "open to everybody"),
        ("/services/metasrv-2/ports/1", json!("127.0.0.1:3013:3013"), "port 3013: it listens at"),
        ("/services/metasrv-3/image", json!("${METASRV_IMAGES}"), "METASRV_IMAGES is not in .env"),
        (
            "/services/datanode-1/environment/DATANODE_METASRV",
            json!("metasrv-1:3003,metasrv-9:3002"),
            "metasrv-9",
        ),
        ("/services/datanode-2/command/1", json!("--supervise"), "--supervise"),
        (
            "/services/datanode-3/environment/DATANODE_GRPC_ADDR",
            json!("127.0.0.1:4001"),
            "nobody else reaches",
        ),
        ("/services/etcd-1/environment/ETCD_PRE_VOTE", json!("perhaps"), "perhaps"),
        ("/services/etcd-2/read_only", json!(false), "can be written to"),
        (
            "/services/etcd-3/healthcheck/test",
            json!(["CMD", "etcdctl", "endpoint", "health"]),
            "out of space",
        ),
        ("/services/metasrv-2/build", json!({"context": "../.."}), "side by side"),
        ("/services/datanode-1/environment/DATANODE_GRPC_ADDR", json!("0.0.0.0:4001"), "write [::]"),
    ];
    for (pointer, mistake, said) in mistakes {
        let mut wrong = file();
        let (above, field) = pointer.rsplit_once('/').unwrap();
        let above = wrong.pointer_mut(above).unwrap_or_else(|| panic!("there is no {pointer}"));
        match above.as_array_mut() {
            Some(list) => list[field.parse::<usize>().unwrap()] = mistake,
            None => above[field] = mistake,
        }
        let found = findings(&wrong, &variables()).join("\n");
        assert!(found.contains(said), "{pointer}: {said:?} is not among\n{found}");
    }
}

/// Goal: etcd is run as docs/deploy/etcd.md says. Method: the flags of its line there, as variables.
#[test]
fn etcd_keeps_as_much_history_as_the_page_says() {
    let wanted = etcd_settings();
    for (flag, value) in &wanted {
        let variable = format!("ETCD_{}", flag.to_uppercase().replace('-', "_"));
        assert_eq!(file()["services"]["etcd-1"]["environment"][&variable], json!(value), "{variable}");
    }
}

/// Goal: versions and ports come from `.env`, and the environment overrides them; Compose v2 and later read the file, with
/// the profile `observe` and without. Method: `config` of that tool, where there is a build of it.
#[test]
fn the_file_is_read_by_compose() {
    let compose = tool("docker-compose");
    let why = "Compose is not installed, since PyPI has no build of it for this machine; run `make deploy-tools` on x86-64";
    if skip::unless(compose.exists().then_some(()).ok_or_else(|| why.to_owned())) {
        return;
    }
    let services = |words: &[&str]| -> BTreeMap<String, Value> {
        let mut command = Command::new(&compose);
        command.current_dir(top().join("deploy/compose")).args(["--file", "compose.yaml"]).args(words);
        command.args(["config", "--format", "json"]).env("METASRV_PORT_1", "14002");
        let config: Value = serde_json::from_str(&output(&mut command, "").unwrap()).unwrap();
        assert_eq!(config["name"], "metasrv");
        config["services"].as_object().unwrap().clone().into_iter().collect()
    };
    let usual = services(&[]);
    assert_eq!(usual.len(), 9, "{:?}", usual.keys());
    assert_eq!(usual["metasrv-1"]["ports"][0]["published"], "14002");
    assert_eq!(usual["metasrv-2"]["ports"][0]["published"], "3012");
    let observed = services(&["--profile", "observe"]);
    assert!(observed.contains_key("prometheus") && observed.contains_key("grafana"), "{:?}", observed.keys());
    let secured = services(&["--file", "compose.tls.yaml"]);
    assert_eq!(secured.len(), 10, "{:?}", secured.keys());
    let ours = over(&file(), &parse(&read("deploy/compose/compose.tls.yaml")).unwrap()[0]);
    for (name, service) in &secured {
        let variables = |service: &Value| service["environment"].as_object().map_or(0, serde_json::Map::len);
        assert_eq!(variables(service), variables(&ours["services"][name]), "{name}: we merge otherwise");
        let volumes = |service: &Value| service["volumes"].as_array().map_or(0, Vec::len);
        assert_eq!(volumes(service), volumes(&ours["services"][name]), "{name}: we merge otherwise");
    }
}
