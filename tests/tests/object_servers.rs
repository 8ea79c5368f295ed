//! The bucket storage on SeaweedFS, and behind mocks of other services. The mocks imitate documented behaviour of Ceph, Cloudflare R2
//! and AWS's credential services on the loopback address. None of those services is used.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use datanode::RegionServer as _;
use datanode_object::{ObjectRegions, Options};
use futures_util::future::join_all;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::object::gateway::{Answer, Gateway, Head};
use metasrv_tests::object::ledger::Ledger;
use metasrv_tests::object::s3::{self, SeaweedFs};
use metasrv_tests::wait::{now, reach};
use metasrv_tests::{machine, metactl, secured};
use metasrv_tls::{Clients, ServerTls};
use tokio::time::Instant;

use crate::object_storage::{datanode, operate, server, with};

/// Writes, splits, merges and kills a datanode on the server at `endpoint`.
async fn serves_regions(endpoint: &str) -> Cluster {
    let mut cluster =
        Cluster::steady().datanodes(2).bucket(s3::datanode_environment(endpoint, "served")).start().await;
    reach("both datanodes start", async || {
        let nodes = cluster.nodes(0).await.map_err(|status| status.to_string())?;
        (nodes.iter().filter(|node| node.connected).count() == 2).then_some(()).ok_or_else(String::new)
    })
    .await
    .unwrap();
    let (ledger, addrs) = (Ledger::new("users"), cluster.addrs());
    operate(&cluster, "keyspace create users --range").await;
    for change in ["keyspace split users --at m", "keyspace merge users --at m"] {
        ledger.write_all(&addrs).await.unwrap();
        operate(&cluster, change).await;
    }
    ledger.write_all(&addrs).await.unwrap();
    let owner = ledger.connect(&addrs).await.unwrap().locate("a").node_id;
    cluster.datanode(owner).process.take().unwrap().kill();
    ledger.assert_intact(&addrs, now()).await;
    cluster
}

async fn ten_start_together(endpoint: &str) {
    let location = s3::location(endpoint, "together");
    let start = async |_| {
        let mut options = Options::default();
        options.runtime = Some(tokio::runtime::Handle::current());
        ObjectRegions::connect(&location, options).await.unwrap().storage().unwrap().id
    };
    let ids = join_all((0..10).map(start)).await;
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn seaweedfs_serves_regions() {
    if !s3::is_missing() {
        let directory = machine::disks().unwrap();
        serves_regions(&SeaweedFs::start(directory.path()).await.endpoint).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_datanodes_start_together_on_seaweedfs() {
    if !s3::is_missing() {
        let directory = machine::disks().unwrap();
        ten_start_together(&SeaweedFs::start(directory.path()).await.endpoint).await;
    }
}

/// The mock throttles every ninth request, and fails all updates for a second, as a server does that such a start overloads.
#[tokio::test(flavor = "multi_thread")]
async fn ten_datanodes_start_together_on_an_overloaded_server() {
    let Some((server, _directory)) = server().await else { return };
    let (requests, first_update) = (AtomicUsize::new(0), OnceLock::new());
    let rule = move |head: &Head| match head.header("if-match") {
        Some(_) if first_update.get_or_init(Instant::now).elapsed() < Duration::from_secs(1) => {
            Answer::error(500, "InternalError")
        }
        _ if requests.fetch_add(1, Relaxed) % 9 == 8 => Answer::error(503, "SlowDown"),
        _ => Answer::Forward,
    };
    ten_start_together(&Gateway::start(server.addr(), None, rule).await.endpoint).await;
}

/// The mock fails all writes for 15 s, as a new SeaweedFS server sometimes does. A server that never recovers is reported.
#[tokio::test(flavor = "multi_thread")]
async fn datanodes_wait_for_a_starting_server_but_not_for_ever() {
    let Some((server, _directory)) = server().await else { return };
    let failing_for = async |period: Duration| {
        let first_write = OnceLock::new();
        let rule = move |head: &Head| match head.method() {
            "PUT" if first_write.get_or_init(Instant::now).elapsed() < period => {
                Answer::error(500, "InternalError")
            }
            _ => Answer::Forward,
        };
        Gateway::start(server.addr(), None, rule).await
    };
    let (starting, broken) = (failing_for(Duration::from_secs(15)).await, failing_for(Duration::MAX).await);
    let location = s3::location(&broken.endpoint, "broken");
    let ((), checked) =
        tokio::join!(ten_start_together(&starting.endpoint), datanode_object::check(&location));
    let error = checked.unwrap_err().to_string();
    assert!(error.contains("failing or overloaded (S3 error InternalError)"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mock_of_ceph_that_needs_bare_etags_serves_regions() {
    let Some((server, _directory)) = server().await else { return };
    let refuses = |head: &Head, all: bool| match head.header("if-match") {
        Some(tag) if head.method() == "PUT" && (all || tag.contains('"')) => {
            Answer::error(412, "PreconditionFailed")
        }
        _ => Answer::Forward,
    };
    serves_regions(&Gateway::start(server.addr(), None, move |head| refuses(head, false)).await.endpoint)
        .await;
    let broken = Gateway::start(server.addr(), None, move |head| refuses(head, true)).await;
    datanode(&s3::datanode_environment(&broken.endpoint, "x"), "storage check")
        .await
        .fails(1, &["refused If-Match"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mock_of_r2_that_takes_one_write_a_second_for_each_key_serves_regions() {
    let Some((server, _directory)) = server().await else { return };
    let written = Mutex::new(HashMap::<String, Instant>::new());
    let rule = move |head: &Head| {
        let mut written = written.lock().unwrap();
        match written.get(head.target()) {
            _ if head.method() != "PUT" => {}
            Some(at) if at.elapsed() < Duration::from_secs(1) => {
                return Answer::error(429, "TooManyRequests");
            }
            _ => drop(written.insert(head.target().to_owned(), Instant::now())),
        }
        Answer::Forward
    };
    serves_regions(&Gateway::start(server.addr(), None, rule).await.endpoint).await;
}

/// Without the repetition, the put would fail after 5 s, and the client does not repeat it.
#[tokio::test(flavor = "multi_thread")]
async fn a_put_without_an_answer_is_sent_again_and_a_full_bucket_is_swept() {
    let Some((server, _directory)) = server().await else { return };
    let [swallows, is_full] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let flags = (Arc::clone(&swallows), Arc::clone(&is_full));
    let gateway = Gateway::start(server.addr(), None, move |head| match head.method() {
        "PUT" if flags.1.load(Relaxed) => Answer::Respond(507, String::new()),
        "PUT" if head.target().contains("/wal/") && flags.0.swap(false, Relaxed) => Answer::Swallow,
        _ => Answer::Forward,
    })
    .await;
    let environment = s3::datanode_environment(&gateway.endpoint, "silent");
    let cluster = Cluster::steady().datanodes(1).bucket(environment.clone()).start().await;
    let environment = with(environment, "DATANODE_METASRV", &cluster.addrs().join(","));
    cluster.connected(&[1]).await;
    let created = metactl::on(&cluster, "keyspace create users --hash --wait -o json").await.json();
    assert_eq!(created["regions"], 2, "the default on a bucket");
    for is_swallowed in [false, true] {
        swallows.store(is_swallowed, Relaxed);
        assert_eq!(datanode(&environment, "put --keyspace users ada 1").await.code, 0);
    }
    assert!(!swallows.load(Relaxed));

    operate(&cluster, "keyspace drop users --yes").await;
    is_full.store(true, Relaxed);
    datanode(&environment, "storage check").await.fails(1, &["datanode storage sweep --keep 0s --yes"]);
    let swept = datanode(&environment, "storage sweep --keep 0s --yes").await;
    assert!(swept.code == 0 && swept.data.contains("Freed "), "{swept:?}");
    assert_eq!(server.stored_bytes("silent/db").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn mocks_of_irsa_and_pod_identity_supply_the_keys() {
    let Some((server, directory)) = server().await else { return };
    secured::certificates(directory.path(), "tls").await;
    let files = secured::files(&directory.path().join("tls"), "replica");
    let (ca, token) = (files.ca.display().to_string(), directory.path().join("token").display().to_string());
    std::fs::write(&token, "made-up-token").unwrap();
    let (id, secret, expiry) = (s3::ACCESS_KEY, s3::SECRET_KEY, "2100-01-01T00:00:00Z");
    let rule = move |head: &Head| match head.method() {
        "POST" if head.target().contains("WebIdentityToken=made-up-token") => Answer::Respond(
            200,
            format!(
                "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials><SessionToken></SessionToken>\
                 <SecretAccessKey>{secret}</SecretAccessKey><AccessKeyId>{id}</AccessKeyId><Expiration>{expiry}</Expiration>\
                 </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
            ),
        ),
        "GET" if head.header("authorization") == Some("made-up-token") => Answer::Respond(
            200,
            format!(
                r#"{{"AccessKeyId":"{id}","SecretAccessKey":"{secret}","Token":"","Expiration":"{expiry}"}}"#
            ),
        ),
        _ if head.target().contains("WebIdentityToken=")
            || head.header("authorization") == Some("revoked") =>
        {
            Answer::Respond(
                403,
                "<ErrorResponse><Error><Code>AccessDenied</Code></Error></ErrorResponse>".to_owned(),
            )
        }
        _ => Answer::Forward,
    };
    let tls = ServerTls::new(files, Clients::None, b"http/1.1").unwrap();
    let (secure, plain) = (
        Gateway::start(server.addr(), Some(tls), rule).await,
        Gateway::start(server.addr(), None, rule).await,
    );
    let check = async |endpoint: &str, variables: &[(&str, &str)]| {
        let mut environment = s3::datanode_environment(endpoint, "roles");
        environment.retain(|(name, _)| !name.starts_with("AWS_"));
        datanode(
            &variables.iter().fold(environment, |all, (name, value)| with(all, name, value)),
            "storage check",
        )
        .await
    };
    let irsa = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.as_str()),
        ("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/made-up"),
        ("AWS_ENDPOINT_URL_STS", &secure.endpoint),
        ("AWS_CA_BUNDLE", &ca),
    ];
    let pod = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", plain.endpoint.as_str()),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &token),
    ];
    for (endpoint, variables) in
        [(&secure.endpoint, &irsa[..]), (&plain.endpoint, &irsa), (&plain.endpoint, &pod)]
    {
        let run = check(endpoint, variables).await;
        assert_eq!(run.code, 0, "{variables:?}: {run:?}");
    }
    check(&secure.endpoint, &pod).await.fails(1, &["Set AWS_CA_BUNDLE"]);
    check(&plain.endpoint, &[("AWS_PROFILE", "production")]).await.fails(1, &["profiles are not read"]);

    std::fs::write(&token, "revoked").unwrap();
    let refused = "cannot get credentials from a web identity token (IRSA): error AccessDenied";
    check(&plain.endpoint, &irsa).await.fails(1, &[refused, "trust policy"]);
    check(&plain.endpoint, &pod)
        .await
        .fails(1, &["cannot get credentials from EKS Pod Identity", "its agent"]);
    let closed = format!("https://127.0.0.1:{}", metasrv_tests::ports::free_port());
    let run = check(&plain.endpoint, &[irsa[0], irsa[1], ("AWS_ENDPOINT_URL_STS", &closed), irsa[3]]).await;
    run.fails(1, &["cannot get credentials from a web identity token", "STS can be reached"]);
}
