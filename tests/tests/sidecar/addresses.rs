//! A client cannot choose the address that the application sees, on any port of any sidecar.

use std::time::SystemTime;

use metasrv_base::certificates::CertificateSpec;
use metasrv_client::{MetaClient, MetaClientConfig, Role};
use metasrv_tests::http::{Client, Reply};
use metasrv_tests::secured::Secured;
use metasrv_tests::sidecar::{Apps, KEYSPACE, Sidecar, public_addr};
use metasrv_tls::{ClientTls, Identity};
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use super::{LONG, ROUTE, Site};

/// The client's address, which differs from those of the sidecars.
const CLIENT: &str = "127.0.0.2";
const FORGED: &str = "10.9.9.9";

/// Returns the headers with an address that the application has received. `None` if the request was refused.
async fn addresses(client: &Client, path: &str) -> Option<Value> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{CLIENT}:0").parse().unwrap()).unwrap();
    let socket = socket.connect(client.addr().parse().unwrap()).await.unwrap();
    let reply = Reply::read(client.send_on(socket, "GET", path, String::new()).await.unwrap()).await.unwrap();
    (reply.status != 503).then(|| serde_json::from_str(&reply.body).unwrap_or_else(|_| panic!("{reply}")))
}

/// Sends honest and forged requests to each port, also with the headers of the `other` sidecar. The first port is one of
/// the key's owner.
async fn check(clients: &[Client], other: &Sidecar, installation: &str) {
    let extended = json!({
        "x-forwarded-for": [format!("{FORGED}, {CLIENT}")],
        "forwarded": [format!("for={FORGED}"), format!("for={CLIENT}")],
    });
    for (port, client) in clients.iter().enumerate() {
        let names = ["x-forwarded-for", "x_forwarded_for", "x-real-ip", "x_real_ip", "client-ip"];
        let forger = names.into_iter().fold(client.clone(), |client, name| client.with_header(name, FORGED));
        let forger = forger.with_header("forwarded", &format!("for={FORGED}"));
        for path in ["/keys/a/addresses", "/addresses"] {
            assert_eq!(
                addresses(client, path).await,
                Some(json!({ "x-forwarded-for": [CLIENT] })),
                "{port} {path}"
            );
            assert_eq!(addresses(&forger, path).await.as_ref(), Some(&extended), "{port} {path}");
        }
        let impostor = forger
            .with_header("metasrv-forwarded", &other.id.to_string())
            .with_header("via", &format!("1.1 metasrv-{}", other.id))
            .with_header("metasrv-keyspace", KEYSPACE);
        // Without an installation, this is also the request of a sidecar of release 0.1.4, which the owner must serve.
        for installation in ["", installation] {
            let client = impostor.clone().with_header("metasrv-installation", installation);
            let seen = addresses(&client, "/keys/a/addresses").await;
            assert!(seen.as_ref().map_or(port > 0, |seen| *seen == extended), "{port}: {seen:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_address_is_the_client_without_tls() {
    let mut site = Site::start("5s", ROUTE).await;
    let [(first, first_flag), (second, second_flag)] = [public_addr(), public_addr()];
    let owner = site.apps.start(&first_flag).await;
    site.cluster.all_writable(4, LONG).await;
    let other = site.apps.start(&second_flag).await;
    check(&[&owner.addr, &other.addr, &first, &second].map(|addr| Client::new(addr)), &other, "").await;
    let guess = Client::new(&owner.addr).with_header("metasrv-installation", "0000000000000001");
    assert_eq!(addresses(&guess, "/keys/a/addresses").await, None);
}

/// The client has a frontend's certificate, with which it has learned the installation's id.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_address_is_the_client_with_tls() {
    let site = Secured::start(1, 0).await;
    let flags = format!("{} --tls-clients required {ROUTE}", site.enrol_sidecars(KEYSPACE));
    site.sign(&CertificateSpec {
        name: KEYSPACE,
        hosts: &[Identity::sidecar_host(KEYSPACE), "127.0.0.1".to_owned()],
        uris: &[Identity::uri("metasrv.example", &format!("sidecar/0/{KEYSPACE}"))],
        valid: SystemTime::now() - 100 * LONG..SystemTime::now() + 100_000 * LONG,
    });
    let mut apps = Apps::new(site.directory(), &flags);
    let owner = apps.start("").await;
    site.command(&format!("wait --for healthy --keyspace {KEYSPACE} --timeout 25s")).await.unwrap();
    let other = apps.start("").await;
    let tls = ClientTls::new(site.files("frontend")).unwrap();
    let mut config = MetaClientConfig::new(vec![site.addrs()], Role::Frontend, 0);
    config.tls = Some(tls.clone());
    let frontend = MetaClient::try_new(config).unwrap();
    frontend.ask_leader().await.unwrap();
    assert_ne!(frontend.installation(), 0);
    let tls = tls.offering(b"http/1.1").unwrap();
    let clients = [&owner, &other].map(|sidecar| Client::new(&sidecar.addr).with_tls(tls.clone()));
    check(&clients, &other, &frontend.identity().to_string()).await;
}
