//! The Helm chart: the objects of the overlays for their settings, and every value arrives.

use std::collections::BTreeMap;
use std::process::Command;

use metasrv_tests::binaries::target_directory;
use metasrv_tests::manifests::object::{name, of_kind, title};
use metasrv_tests::manifests::tools::{output, overlay, parse, top, validate};
use metasrv_tests::skip;
use serde_json::{Value, json};

const PRODUCTION: &str = "datanodes.enabled=false,separateMachines=true,image.repository=registry.example/metasrv,image.tag=0.2.0,\
    resources.requests.memory=1Gi,resources.limits.memory=2Gi,\
    etcd.endpoints={https://etcd-0.example:2379,https://etcd-1.example:2379,https://etcd-2.example:2379} --set-string resources.requests.cpu=1";

/// Returns whether the test must be skipped.
fn helm_is_missing() -> bool {
    let is_installed = target_directory().join("helm/bin/helm").exists();
    skip::unless(
        is_installed.then_some(()).ok_or_else(|| "Helm is not installed; run `make helm`".to_owned()),
    )
}

fn chart(set: &str) -> Result<Vec<Value>, String> {
    let mut helm = Command::new(target_directory().join("helm/bin/helm"));
    helm.current_dir(top()).args(format!("template m deploy/helm/metasrv -n metasrv --set {set}").split(' '));
    Ok(parse(&output(&mut helm, "")?)?.into_iter().filter(Value::is_object).collect())
}

/// By kind and name, without the hashes of ConfigMaps, which each tool makes in its own way, and without the namespace, which is no chart's.
fn comparable(objects: &[Value]) -> BTreeMap<String, Value> {
    // The chart checks the running replicas, so it needs no label from components/tls-guard.
    let mut text = json!(objects).to_string().replace(r#","metasrv/tls":"true""#, "");
    for hashed in of_kind(objects, "ConfigMap").map(name).filter(|name| *name != "metasrv-dashboard") {
        text = text.replace(hashed, hashed.rsplit_once('-').unwrap().0);
    }
    let objects: Vec<Value> = serde_json::from_str(&text).unwrap();
    objects
        .into_iter()
        .filter(|object| object["kind"] != "Namespace")
        .map(|object| (title(&object), object))
        .collect()
}

#[test]
fn the_chart_gives_the_objects_of_the_overlays() {
    if helm_is_missing() {
        return;
    }
    for (overlays, set) in [
        ("dev observe", "monitoring.enabled=true,tls.enabled=false"),
        ("dev-tls observe-tls", "monitoring.enabled=true"),
        (
            "s3",
            "datanodes.bucket.url=s3://my-bucket/metasrv,datanodes.bucket.sweep.mode=off,tls.enabled=false",
        ),
        ("production", PRODUCTION),
        ("production observe-tls", &format!("monitoring.enabled=true,{PRODUCTION}")),
    ] {
        let wanted = comparable(&Vec::from_iter(overlays.split(' ').flat_map(overlay)));
        let found = comparable(&chart(set).unwrap());
        for title in wanted.keys().chain(found.keys()) {
            assert_eq!(
                json!(found.get(title)).to_string(),
                json!(wanted.get(title)).to_string(),
                "{overlays}: {title}"
            );
        }
    }
}

#[test]
fn values_arrive_and_mistakes_are_refused() {
    if helm_is_missing() {
        return;
    }
    for (set, object, wanted) in [
        ("replicas=5", "StatefulSet metasrv", r#""replicas":5"#),
        ("replicas=5,tls.issuer=ca -n other", "Certificate metasrv", "metasrv-4.metasrv-peers.other.svc"),
        (
            "settings.full-rate-nodes=2000000",
            "StatefulSet metasrv",
            r#"METASRV_FULL_RATE_NODES","value":"2000000""#,
        ),
        ("etcd.endpoints={http://e:12379/}", "NetworkPolicy metasrv", "12379"),
        ("settings.otlp-endpoint=http://collector:14317", "NetworkPolicy metasrv", "14317"),
        ("settings.renewal-lane=false", "StatefulSet metasrv", r#"METASRV_RENEWAL_LANE","value":"false""#),
        (
            "etcd.endpoints={https://e:2379},etcd.clientSecret=ours",
            "StatefulSet metasrv",
            r#""secretName":"ours""#,
        ),
        ("etcd.endpoints={https://e:2379},tls.enabled=false", "StatefulSet metasrv", "METASRV_ETCD_TLS_KEY"),
        ("etcd.peerTls=false", "StatefulSet etcd", "--listen-peer-urls=http://"),
        ("tls.byAddress=false", "StatefulSet metasrv", ".svc:3002"),
        ("tls.issuer=ca", "Certificate metasrv-scrape", "/viewer"),
        ("etcd.storage=33Gi", "StatefulSet etcd", "33Gi"),
        ("datanodes.storage=7Gi", "PersistentVolumeClaim regions", "7Gi"),
        (
            "datanodes.bucket.url=s3://abc,datanodes.bucket.endpoint=http://minio:9000",
            "NetworkPolicy datanode",
            "9000",
        ),
        (
            "datanodes.bucket.url=s3://abc,datanodes.bucket.secret=keys",
            "StatefulSet datanode",
            r#""secretRef":{"name":"keys"}"#,
        ),
        ("replicas=3", "PersistentVolumeClaim regions", "Prune=false"),
        ("datanodes.replicas=4", "StatefulSet datanode", r#""replicas":4"#),
        ("storageClass=fast", "StatefulSet etcd", r#""storageClassName":"fast""#),
    ] {
        let found = comparable(&chart(set).unwrap())[object].to_string();
        assert!(found.contains(wanted), "{set}: {found}");
    }
    validate(
        &chart("storageClass=fast,imagePullSecrets[0].name=ours,settings.log-level=debug").unwrap(),
        "1.31",
    )
    .unwrap();
    for (set, said) in [
        ("replica=5", "replica"),
        ("replicas=0", "replicas"),
        ("tls.issuer=ca,tls.enabled=false", "tls.enabled"),
        ("tls.enabled=null", "enabled"),
        ("datanodes.bucket.url=abc", "url"),
    ] {
        assert!(chart(set).unwrap_err().contains(said), "{set}");
    }
}

/// Returns the pod of each workload by name, with all patches that the chart can apply.
fn pods(set: &str) -> BTreeMap<String, Value> {
    let objects = chart(&format!("datanodes.bucket.url=s3://abc,{set}")).unwrap();
    validate(&objects, "1.31").unwrap();
    let pod = |object: &Value| {
        let pod = object.pointer("/spec/template/spec");
        let pod = pod.or_else(|| object.pointer("/spec/jobTemplate/spec/template/spec"))?;
        Some((name(object).to_owned(), pod.clone()))
    };
    let pods = BTreeMap::from_iter(objects.iter().filter_map(pod));
    assert_eq!(Vec::from_iter(pods.keys()), ["datanode", "datanode-sweep", "etcd", "metasrv"]);
    pods
}

#[test]
fn each_value_for_pods_reaches_all_of_them_unless_their_own_overrides_it() {
    if helm_is_missing() {
        return;
    }
    let term = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0]";
    let fields = [
        ("nodeSelector.pool=NAME", "/nodeSelector/pool"),
        ("tolerations[0].key=NAME", "/tolerations/0/key"),
        ("priorityClassName=NAME", "/priorityClassName"),
        (&format!("{term}.operator=Exists {term}.key=NAME"), "/affinity/nodeAffinity"),
        (
            "topologySpreadConstraints[0].maxSkew=1 topologySpreadConstraints[0].whenUnsatisfiable=ScheduleAnyway \
             topologySpreadConstraints[0].topologyKey=NAME",
            "/topologySpreadConstraints/0/topologyKey",
        ),
        ("podSecurityContext.seLinuxOptions.type=NAME", "/securityContext/seLinuxOptions/type"),
        ("securityContext.seLinuxOptions.type=NAME", "/containers/0/securityContext/seLinuxOptions/type"),
    ];
    let set = |prefix: &str, value| {
        let all = fields.iter().flat_map(|(set, _)| set.split(' '));
        Vec::from_iter(all.map(|set| format!("{prefix}{}", set.replace("NAME", value)))).join(",")
    };
    for own in ["etcd", "datanodes"] {
        for (name, pod) in pods(&format!("{},{}", set("", "common"), set(&format!("{own}."), "own"))) {
            let wanted = if name.starts_with(own.trim_end_matches('s')) { "\"own\"" } else { "\"common\"" };
            for (_, pointer) in fields {
                assert!(json!(pod.pointer(pointer)).to_string().contains(wanted), "{name}: {pointer}: {pod}");
            }
            assert_eq!(pod["securityContext"]["runAsNonRoot"], true, "{name} keeps its other fields");
        }
    }
}

#[test]
fn the_values_for_scheduling_fit_each_workload() {
    if helm_is_missing() {
        return;
    }
    let (spread, required) =
        ("topologySpreadConstraints[0]", "requiredDuringSchedulingIgnoredDuringExecution");
    let pods = pods(&format!(
        "{spread}.maxSkew=1,{spread}.whenUnsatisfiable=DoNotSchedule,{spread}.topologyKey=zone,priorityClassName=high,\
         datanodes.priorityClassName=,datanodes.affinity.podAntiAffinity.{required}[0].topologyKey=host"
    ));
    for (name, pod) in &pods {
        let selector = json!({"matchLabels": {"app.kubernetes.io/name": name}});
        assert_eq!(pod["topologySpreadConstraints"][0]["labelSelector"], selector);
        assert_eq!(pod["priorityClassName"].is_null(), name.starts_with("datanode"), "{name}");
    }
    assert!(pods["datanode"]["affinity"].is_object() && pods["datanode-sweep"]["affinity"].is_null());
}

#[test]
fn an_added_affinity_keeps_machines_separate() {
    if helm_is_missing() {
        return;
    }
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let pods =
        pods(&format!("separateMachines=true,affinity.podAntiAffinity.{required}[0].topologyKey=rack"));
    for name in ["metasrv", "etcd"] {
        let selector = json!({"matchLabels": {"app.kubernetes.io/name": name}});
        assert_eq!(
            pods[name]["affinity"]["podAntiAffinity"][required],
            json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}, {"topologyKey": "rack"}])
        );
    }
}

#[test]
fn user_ids_can_be_changed_or_left_to_the_platform() {
    if helm_is_missing() {
        return;
    }
    for (name, pod) in pods("fixedUserIds=false") {
        assert!(!pod.to_string().contains("65532"), "{name}: {pod}");
    }
    for (name, pod) in pods("podSecurityContext.fsGroup=7,securityContext.readOnlyRootFilesystem=false") {
        assert_eq!(pod["securityContext"]["fsGroup"], 7, "{name}");
        assert_eq!(pod["containers"][0]["securityContext"]["readOnlyRootFilesystem"], false, "{name}");
    }
}

#[test]
fn only_a_new_installation_or_an_operator_schedules_the_sweep() {
    if helm_is_missing() {
        return;
    }
    let sweep = |flags: &str| {
        comparable(&chart(&format!("datanodes.bucket.url=s3://abc{flags}")).unwrap())
            .remove("CronJob datanode-sweep")
    };
    let job = sweep("").unwrap().to_string();
    for wanted in [
        r#"["storage","sweep","--yes","--keep","7d"]"#,
        "s3://abc",
        "datanode-storage",
        "metasrv-admin-tls",
        "metasrv/client",
    ] {
        assert!(job.contains(wanted), "{wanted}: {job}");
    }
    assert!(sweep(" --is-upgrade").is_none() && sweep(",datanodes.bucket.sweep=null --is-upgrade").is_none());
    assert!(sweep(",datanodes.bucket.sweep.mode=on --is-upgrade").is_some());
    validate(&chart("datanodes.bucket.url=s3://abc").unwrap(), "1.31").unwrap();
}

#[test]
fn the_roles_of_pods_need_no_secret() {
    if helm_is_missing() {
        return;
    }
    let role = "arn:aws:iam::123456789012:role/datanode";
    let bucket = "datanodes.bucket.url=s3://abc,datanodes.bucket.endpoint=http://minio:9000,datanodes.bucket";
    for (set, port) in [(format!("{bucket}.roleArn={role}"), 443), (format!("{bucket}.podIdentity=true"), 80)]
    {
        let objects = chart(&set).unwrap();
        validate(&objects, "1.31").unwrap();
        let found = comparable(&objects);
        assert!(!json!(objects).to_string().contains("datanode-storage"), "{set}");
        assert_eq!(
            found["ServiceAccount datanode"]["metadata"]["annotations"]["eks.amazonaws.com/role-arn"] == role,
            port == 443
        );
        for policy in ["NetworkPolicy datanode", "NetworkPolicy datanode-sweep"] {
            assert!(
                found[policy].to_string().contains(&format!(r#""port":{port},"#)),
                "{set}: {}",
                found[policy]
            );
        }
    }
}
