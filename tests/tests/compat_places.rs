//! A sidecar gives each request the key and the place that 6167c3c gave it.
//!
//! Applications store places, and sidecars of two versions must agree on a key's owner. Each request goes to two sidecars. In a range
//! keyspace, the header `metasrv-place` shows the key's bytes. In a hash keyspace, it shows their hash.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_tests::binaries::Programs;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::sidecar::Apps;
use metasrv_tests::upgrade::user::User;
use metasrv_tests::wait::{eventually, within};
use metasrv_tests::websocket::read_head;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The routes and key sources of both sidecars. Each adds the host as its last source, in one of its two spellings.
const SOURCES: &str = "--route /rooms/{key} --route /rooms/all/{key} --route /v/{version}/users/{key}/ \
    --route /caf%C3%A9/{table} --key header:X-Room --key query:room --key cookie:sid --key header:Authorization";

/// The target and the header lines of each request, separated by ` | `. A request without a host gets `host: default.example`.
/// `places.txt` has a line for each.
const REQUESTS: &[&[u8]] = &[
    // --route
    b"/rooms/lobby",
    b"/rooms/lobby/",
    b"/rooms/lobby/users/ada?x=1",
    b"/rooms/Lobby",
    b"/%72ooms/%6cobby",
    b"/rooms/a+b",
    b"/rooms/a%2Bb",
    b"/rooms/a%20b",
    b"/rooms/%20a%20",
    b"/rooms/a%2Fb/join",
    b"/rooms/a%2fb",
    b"/rooms/a%5Cb",
    b"/rooms/a%3Bv=1",
    b"/rooms/a.json",
    b"/rooms/a%00b",
    b"/rooms/%2541",
    b"/rooms/%zz%4",
    b"/rooms/007",
    b"/rooms/zo%C3%AB",
    b"/rooms/zo\xc3\xab",
    b"/rooms/zoe%CC%88",
    b"/rooms/%F0%9F%A6%80",
    b"/rooms/%ff",
    b"/rooms/all/lobby",
    b"/rooms",
    b"/rooms/",
    b"/roomsx/lobby",
    b"/ROOMS/lobby",
    b"/rooms//lobby",
    b"/rooms%2Flobby",
    b"/rooms/%2e%2e",
    b"/v/2/users/ada",
    b"/v/2/users",
    b"/caf%c3%a9/7",
    // --key header:NAME
    b"/ | x-room: lobby",
    b"/ | X-ROOM: Lobby",
    b"/ | x-room: \t a  b \t",
    b"/ | x-room: a+b%20c",
    b"/ | x-room: \"lobby\"",
    b"/ | x-room: a, b",
    b"/ | x-room: zo\xc3\xab",
    b"/ | x-room: zo\xeb",
    b"/ | x-room:",
    b"/ | x_room: lobby",
    b"/ | x-room: lobby | x-room: lobby",
    b"/ | x-room: a | x-room: b",
    b"/ | x-room: | x-room: b",
    b"/ | x-room: lobby | connection: x-room",
    b"/ | authorization: Bearer abc",
    b"/ | authorization: bearer abc",
    b"/ | authorization: Bearer \xff",
    b"/ | authorization:",
    // --key query:NAME
    b"/?room=lobby",
    b"/?x=1&room=Lobby&y=2",
    b"/?r%6Fom=%6cobby",
    b"/?room=a+b",
    b"/?room=a%20b",
    b"/?room=a%2Bb",
    b"/?room=+a+",
    b"/?room=a%26b=c",
    b"/?room=a;x=1",
    b"/?room=%2541",
    b"/?room=%zz%4",
    b"/?room=a%00b",
    b"/?room=zo%C3%AB",
    b"/?room=zo%EB",
    b"/?room=",
    b"/?room",
    b"/?ROOM=lobby",
    b"/?room[]=lobby",
    b"/?room=lobby&room=%6cobby",
    b"/?room=a&room=b",
    b"/?room=&room=b",
    // --key cookie:NAME
    b"/ | cookie: sid=abc",
    b"/ | cookie: sid=ABC",
    b"/ | cookie: sid=\"abc\"",
    b"/ | cookie: sid=\"\"abc\"\"",
    b"/ | cookie: sid=\"abc",
    b"/ | cookie: sid='abc'",
    b"/ | cookie: sid=\" abc \"",
    b"/ | cookie: sid=\"a;b\"",
    b"/ | cookie: sid=\"a\\073b\"",
    b"/ | cookie: x=1;  sid = abc ;y=2",
    b"/ | cookie: sids=1; SID=2; x=sid=3;sid=abc",
    b"/ | cookie: x=1 | cookie: sid=abc",
    b"/ | cookie: sid=abc, x=1",
    b"/ | cookie: sid=YWJj==",
    b"/ | cookie: sid=%61bc",
    b"/ | cookie: sid=a+b",
    b"/ | cookie: sid=zo\xc3\xab",
    b"/ | cookie: sid=zo\xeb",
    b"/ | cookie: sid=",
    b"/ | cookie: sid=\"\"",
    b"/ | cookie: sid",
    b"/ | cookie: sid=abc; sid=\"abc\"",
    b"/ | cookie: sid=a; sid=b",
    // --key host
    b"/ | host: shop.example",
    b"/ | host: Shop.EXAMPLE:8080",
    b"/ | host: shop.example.:80",
    b"/ | host: shop.example..",
    b"/ | host: shop.example:",
    b"/ | host: www.shop.example",
    b"/ | host: sh%6Fp.example",
    b"/ | host: xn--zo-ija.example",
    b"/ | host: ZO\xc3\x8b.example",
    b"/ | host: 127.0.0.1:80",
    b"/ | host: [::1]",
    b"/ | host: [::FFFF:7F00:1]:80",
    b"/ | host:",
    b"/ | host: shop.example | host: SHOP.example:80",
    b"/ | host: a.example | host: b.example",
    b"/ | x-forwarded-host: shop.example",
    b"http://Shop.Example:81/ | host: Shop.Example:81",
    // The order of the sources
    b"/rooms/path?room=query | x-room: header",
    b"/rooms/path?room=a&room=b",
    b"/?room=query | cookie: sid=abc | x-room: header",
    b"/?room=a&room=b | x-room: header",
    b"/?room=query | cookie: sid=abc | x-room:",
    b"/?room= | authorization: Bearer abc | cookie: sid=abc",
];

/// Goal: no key moves to another place. Method: send [`REQUESTS`], and compare with the responses of 6167c3c.
#[tokio::test(flavor = "multi_thread")]
async fn every_request_keeps_its_key_and_place() {
    let cluster = Cluster::steady().etcd(0).start().await;
    let user = User::new(&Programs::default(), &cluster.addrs());
    let mut apps = Apps::new(cluster.directory(), &format!("--metasrv {}", cluster.addrs()[0]));
    apps.write("echo.py", include_str!("compat_places/echo.py"));
    let sidecars = [
        format!("--keyspace hashed {SOURCES} --key host"),
        format!("--keyspace ranged {SOURCES} --key header:Host --no-hooks"),
    ]
    .map(|flags| apps.spawn_command(&flags, &["python3", "echo.py"]));
    // The keyspaces are created in turn, so that their regions always get the same ids.
    for (sidecar, keyspace) in sidecars.iter().zip(["hashed --hash --regions 4", "ranged --range --at m"]) {
        sidecar.process.wait_for_log("the sidecar has joined").await;
        user.metactl(&format!("keyspace create {keyspace} --wait --yes")).await;
    }
    let [hashed, ranged] = sidecars.each_ref().map(|sidecar| sidecar.addr.as_str());

    let mut places = BTreeSet::new();
    for request in REQUESTS {
        let key =
            describe(send(ranged, request).await, |place| format!("key \"{}\"", unhex(place).escape_ascii()));
        let hash = describe(send(hashed, request).await, |place| format!("hash {place}"));
        places.insert(format!("GET {} => {key}, {hash}", request.escape_ascii()));
    }
    // A bare `;` is refused now, and its escaped form has the same key.
    let released = include_str!("../compat/6167c3c/lists/places.txt").replace("/a;v=1 ", "/a%3Bv=1 ");
    let released: BTreeSet<String> = released.lines().map(str::to_owned).collect();
    let changed: Vec<&String> = released.symmetric_difference(&places).collect();
    assert!(changed.is_empty(), "these lines differ from places.txt: {changed:#?}");
}

fn describe(response: Result<Value, u16>, show: impl Fn(&str) -> String) -> String {
    let headers = match &response {
        Ok(echo) => &echo["headers"],
        Err(status) => return format!("status {status}"),
    };
    match (headers["metasrv-place"].as_str(), headers["metasrv-region"].as_str()) {
        (Some(place), Some(region)) => format!("{} in region {region}", show(place)),
        _ => "not routed".to_owned(),
    }
}

fn unhex(digits: &str) -> Vec<u8> {
    let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits");
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Sends a request in the notation of [`REQUESTS`], byte for byte. Returns the application's echo, or any status but 200 and 503.
async fn send(addr: &str, request: &[u8]) -> Result<Value, u16> {
    let mut parts = request.split(|byte| *byte == b'|').map(|part| part.strip_suffix(b" ").unwrap_or(part));
    let mut head = [b"GET ", parts.next().unwrap_or_default(), b" HTTP/1.1\r\n"].concat();
    let lines: Vec<&[u8]> = parts.map(<[u8]>::trim_ascii_start).collect();
    if !lines.iter().any(|line| line.starts_with(b"host:")) {
        head.extend(b"host: default.example\r\n");
    }
    head.extend(lines.iter().flat_map(|line| [line, &b"\r\n"[..]].concat()));
    head.extend(b"\r\n");
    let what = request.escape_ascii().to_string();
    eventually(TIMEOUT, &what, async || match within(TIMEOUT, &what, exchange(addr, &head)).await {
        Ok((200, body)) => Ok(Ok(serde_json::from_slice(&body).expect("JSON"))),
        Ok((503, body)) => Err(body.escape_ascii().to_string()),
        Ok((status, _)) => Ok(Err(status)),
        Err(error) => Err(error.to_string()),
    })
    .await
}

async fn exchange(addr: &str, request: &[u8]) -> Result<(u16, Vec<u8>), Box<dyn std::error::Error>> {
    let mut socket = BufReader::new(TcpStream::connect(addr).await?);
    socket.write_all(request).await?;
    let head = read_head(&mut socket).await?.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).ok_or("no length")?;
    let mut body = vec![0; length.parse()?];
    socket.read_exact(&mut body).await?;
    Ok((head.split(' ').nth(1).ok_or("no status")?.parse()?, body))
}
