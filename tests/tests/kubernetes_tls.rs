//! The Kubernetes manifests with certificates: what tests/tests/kubernetes.rs checks of all of them, and that the certificates are
//! good for the names in them.

use std::collections::BTreeSet;

use metasrv_tests::manifests::container::Container;
use metasrv_tests::manifests::object::{at, containers, list, name, named, of_kind, ordinals, text};
use metasrv_tests::manifests::tools::{overlay, validate};
use metasrv_tests::manifests::{pods, programs, secrets, wiring};
use serde_json::{Value, json};

/// Returns the objects of each installation with TLS, including the Secrets of `metactl cert kubernetes`.
fn applied() -> Vec<(&'static str, Vec<Value>)> {
    let made = secrets::made();
    let dev = [overlay("dev-tls"), overlay("observe-tls"), made.clone()].concat();
    let mut of_own_etcd = named(&made, "Secret", "etcd-tls").unwrap().clone();
    of_own_etcd["metadata"]["name"] = json!("etcd-client-tls");
    let production = [overlay("production"), overlay("observe-tls"), made, vec![of_own_etcd]].concat();
    vec![("dev-tls and observe-tls", dev), ("production and observe-tls", production)]
}

fn findings(objects: &[Value]) -> Vec<String> {
    let mut found = [wiring::findings(objects), pods::findings(objects)].concat();
    for workload in of_kind(objects, "StatefulSet") {
        for what in containers(workload) {
            let container = Container::of_pod(objects, workload, what);
            found.extend(programs::findings(&container));
            found.extend(programs::probe_findings(&container, what));
        }
    }
    found
}

/// The value of a variable as the first pod of this StatefulSet has it.
fn variable(objects: &[Value], workload: &str, name: &str) -> String {
    let workload = named(objects, "StatefulSet", workload).unwrap();
    let container = Container::of_pod(objects, workload, &containers(workload)[0]);
    container.environment.get(name).unwrap_or_else(|| panic!("no variable {name}")).clone()
}

/// The names that are checked, of addresses that are separated by commas.
fn hosts(addresses: &str) -> Vec<String> {
    let host = |address: &str| {
        let address = address.rsplit('/').next().unwrap_or_default();
        address.split_once(['@', ':']).map_or(address, |(host, _)| host).to_owned()
    };
    addresses.split(',').map(host).collect()
}

/// A name of the first pod, for each of them.
fn each(objects: &[Value], workload: &str, first: &str) -> Vec<String> {
    let numbers = ordinals(named(objects, "StatefulSet", workload).unwrap());
    let begins = format!("{workload}-{}", numbers.start);
    assert!(first.starts_with(&begins), "{first} is no name of {begins}");
    numbers.map(|number| first.replacen(&begins, &format!("{workload}-{number}"), 1)).collect()
}

/// The names by which replicas are reached.
fn replicas(objects: &[Value]) -> Vec<String> {
    let advertised = hosts(&variable(objects, "metasrv", "METASRV_ADVERTISE_ADDR")).remove(0);
    let mut names = each(objects, "metasrv", &advertised);
    names.extend(hosts(&variable(objects, "metasrv", "METACTL_METASRV")));
    if named(objects, "StatefulSet", "datanode").is_some() {
        names.extend(hosts(&variable(objects, "datanode", "DATANODE_METASRV")));
    }
    names.push(name(named(objects, "Service", "metasrv").unwrap()).to_owned());
    names
}

/// Goal: manifests that a cluster takes. Method: strict validation by the schemas of two versions.
#[test]
fn overlays_with_certificates_are_valid() {
    for name in ["dev-tls", "observe-tls"] {
        let theirs = ["ServiceMonitor", "PrometheusRule"];
        let objects = overlay(name);
        let ours: Vec<Value> =
            objects.into_iter().filter(|object| !theirs.contains(&text(object, "/kind"))).collect();
        for version in ["1.31", "1.37"] {
            validate(&ours, version).unwrap_or_else(|why| panic!("{name}, Kubernetes {version}: {why}"));
        }
    }
}

/// Goal: what no schema sees: Secrets that are there, files that the programs take, probes that can be asked. Method: as without
/// certificates, with those of `metactl cert kubernetes`; and mistakes are found.
#[test]
fn certificates_reach_the_programs_that_use_them() {
    let all = applied();
    for (name, objects) in &all {
        let found = findings(objects);
        assert!(found.is_empty(), "{name}:\n{}", found.join("\n"));
    }
    let right = &all[0].1;
    let pod = "/spec/template/spec";
    let place = |rest: &str| format!("{pod}/containers/0{rest}");
    let env = |objects: &[Value], workload: &str, variable: &str| {
        let workload = named(objects, "StatefulSet", workload).unwrap();
        let all = list(workload, &place("/env"));
        let at = all.iter().position(|one| text(one, "/name") == variable).unwrap();
        place(&format!("/env/{at}/value"))
    };
    let mistakes = [
        (
            "metasrv",
            env(right, "metasrv", "METASRV_TLS_KEY"),
            json!("/etc/metasrv-tls/key"),
            "/etc/metasrv-tls/key",
        ),
        ("metasrv", env(right, "metasrv", "METASRV_ETCD_TLS_CA"), json!(""), "etcd-tls-ca"),
        ("datanode", place("/readinessProbe/exec/command/1"), json!("helth"), "helth"),
        ("datanode", place("/livenessProbe/exec/command/2"), json!("--ready"), "livenessProbe has --ready"),
        (
            "datanode",
            format!("{pod}/volumes/1/secret/secretName"),
            json!("datanode-tl"),
            "no Secret \"datanode-tl\"",
        ),
        ("etcd", format!("{pod}/volumes/0/secret/defaultMode"), json!(0o444), "defaultMode 0440"),
        ("etcd", place("/args/13"), json!("--trusted-ca=/etc/etcd-tls/ca.crt"), "trusted-ca"),
        ("etcd", place("/readinessProbe/httpGet/port"), json!("metrics"), "readinessProbe asks at port"),
    ];
    for (workload, pointer, mistake, said) in mistakes {
        let mut objects = right.clone();
        let object = objects
            .iter_mut()
            .find(|it| text(it, "/kind") == "StatefulSet" && text(it, "/metadata/name") == workload)
            .unwrap();
        *object.pointer_mut(&pointer).unwrap_or_else(|| panic!("{workload} has no {pointer}")) = mistake;
        let found = findings(&objects).join("\n");
        assert!(found.contains(said), "{workload} {pointer}: {said:?} is not among\n{found}");
    }
}

/// Goal: a datanode cannot act as another one. Method: the keys among the files of its container.
#[test]
fn a_datanode_gets_only_its_own_key() {
    let objects = [overlay("dev-tls"), secrets::made()].concat();
    let workload = named(&objects, "StatefulSet", "datanode").unwrap();
    let files = Container::of_pod(&objects, workload, &containers(workload)[0]).files;
    let keys = Vec::from_iter(files.values().filter(|content| content.contains("PRIVATE KEY")));
    assert_eq!(keys, [text(named(&objects, "Secret", "datanode-tls").unwrap(), "/stringData/1.key")]);
}

/// Goal: cert-manager gives Prometheus no access to data. Method: the identity that its Certificate asks for.
#[test]
fn prometheus_is_a_viewer() {
    let certificates = overlay("../components/cert-manager");
    let uris = at(named(&certificates, "Certificate", "metasrv-scrape").unwrap(), "/spec/uris");
    assert_eq!(uris, &json!(["spiffe://metasrv.example/metasrv/viewer"]));
}

/// Goal: nobody is refused for a name. Method: hands are shaken with the holder of each certificate by every name at which the
/// manifests say that it is reached; a name of somebody else is refused; and cert-manager is asked for the same names.
#[tokio::test]
async fn certificates_are_good_for_the_names_in_the_manifests() {
    let objects = applied().remove(0).1;
    let files = ["tls.crt", "tls.key"];
    let replicas_names = replicas(&objects);
    assert_eq!(secrets::unfit(&objects, "metasrv-tls", files, &replicas_names).await, Vec::<String>::new());
    let etcd = hosts(&variable(&objects, "metasrv", "METASRV_ETCD_ENDPOINTS"));
    assert_eq!(secrets::unfit(&objects, "etcd-tls", files, &etcd).await, Vec::<String>::new());
    let first = hosts(&variable(&objects, "datanode", "DATANODE_ADVERTISE_ADDR")).remove(0);
    for (number, name) in (1..).zip(each(&objects, "datanode", &first)) {
        let files = [format!("{number}.crt"), format!("{number}.key")];
        let unfit = secrets::unfit(&objects, "datanode-tls", [&files[0], &files[1]], &[name]).await;
        assert_eq!(unfit, Vec::<String>::new());
    }
    let stranger = ["metasrv-3.metasrv-peers".to_owned()];
    assert_eq!(secrets::unfit(&objects, "metasrv-tls", files, &stranger).await.len(), 1);

    let (production, certificates) = (overlay("production"), overlay("../components/cert-manager"));
    let asked = named(&certificates, "Certificate", "metasrv").unwrap();
    let asked: BTreeSet<String> =
        list(asked, "/spec/dnsNames").iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let missing: Vec<String> =
        replicas(&production).into_iter().filter(|name| !asked.contains(name)).collect();
    assert!(missing.is_empty(), "cert-manager is not asked for {missing:?}");
    let scraped = named(&objects, "ServiceMonitor", "metasrv").unwrap();
    let name = text(at(scraped, "/spec/endpoints/0/tlsConfig"), "/serverName").to_owned();
    assert_eq!(secrets::unfit(&objects, "metasrv-tls", files, &[name]).await, Vec::<String>::new());
}
