//! Tests of region migration and of followers between datanode processes that share a directory.
//!
//! Each test runs the real binary. A fake metasrv in the test process sends the instructions and grants every
//! lease. The segment files and the `--write-intervals` log show which node wrote when.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use metasrv_fakes::replica::{FakeMetasrv, FakeStream, header, renewal, within};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::key_value_stream_client::KeyValueStreamClient;
use metasrv_proto::admin::{
    CatchUpRegions, DatanodeStatusRequest, DatanodeStatusResponse, DowngradeRegions, FollowRegions,
    GetRequest, Instruction, KeyRange, OpenRegions, PutRequest, RegionOutcome, RegionTarget, ScanRequest,
    StreamedPut, UpgradeRegions,
};
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse, MailboxMessage, mailbox_message};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

const REGION: u64 = 3;

/// A datanode process, and the fake metasrv's end of its heartbeat stream.
struct Node {
    process: Child,
    stream: FakeStream,
    kv: KeyValueClient<Channel>,
    channel: Channel,
    addr: String,
    sent: u64,
}

impl Node {
    async fn start(fake: &mut FakeMetasrv, place: &Path, id: u64) -> Node {
        Node::start_with(fake, place, id, &[]).await
    }

    /// Starts a datanode with further `flags`.
    async fn start_with(fake: &mut FakeMetasrv, place: &Path, id: u64, flags: &[&str]) -> Node {
        let addr = metasrv_fakes::replica::reserved_addr();
        let process = Command::new(env!("CARGO_BIN_EXE_datanode"))
            .args(["run", "--node-id", &id.to_string(), "--metasrv", &fake.addr, "--grpc-addr", &addr])
            .args(["--heartbeat-interval", "60s", "--data"])
            .arg(place.join(format!("data-{id}")))
            .arg("--shared")
            .arg(place.join("shared"))
            .arg("--write-intervals")
            .arg(place.join("intervals"))
            .args(flags)
            .stdin(Stdio::null())
            .stderr(std::fs::File::create(place.join(format!("log-{id}"))).unwrap())
            .spawn()
            .unwrap();
        let mut stream = fake.stream().await;
        stream.welcome(1).await;
        let channel = Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy();
        Node { process, stream, kv: KeyValueClient::new(channel.clone()), channel, addr, sent: 0 }
    }

    /// Sends an instruction, and asserts that it succeeds.
    async fn instruct_ok(&mut self, action: Action) -> RegionOutcome {
        let outcome = self.instruct(action).await;
        assert_eq!(outcome.error, "");
        outcome
    }

    /// Sends an instruction and returns its outcome. Renews the leases of heartbeats that arrive first.
    async fn instruct(&mut self, action: Action) -> RegionOutcome {
        self.sent += 1;
        let instruction = Instruction { term: 1, action: Some(action), ..Instruction::default() };
        let payload = Some(mailbox_message::Payload::Instruction(instruction));
        let message = MailboxMessage { id: self.sent, payload, ..MailboxMessage::default() };
        let response = HeartbeatResponse {
            header: Some(header(1)),
            mailbox_message: Some(Box::new(message)),
            ..HeartbeatResponse::default()
        };
        self.stream.respond(response).await;
        loop {
            let request = self.stream.request().await;
            let Some(message) = &request.mailbox_message else {
                self.renew(&request).await;
                continue;
            };
            let Some(mailbox_message::Payload::InstructionReply(reply)) = &message.payload else {
                panic!("no reply: {message:?}");
            };
            assert_eq!(message.id, self.sent);
            return reply.outcomes[0].clone();
        }
    }

    /// Grants a one-minute lease for every reported region, so that the datanode itself must refuse forbidden
    /// writes.
    async fn renew(&self, request: &HeartbeatRequest) {
        self.stream.respond(renewal(request, 1)).await;
    }

    /// Waits until the datanode reports that it owns a region under `epoch`, and grants the lease.
    async fn owns(&mut self, epoch: u64) {
        loop {
            let request = self.stream.request().await;
            self.renew(&request).await;
            if request.region_stats.iter().any(|stat| stat.epoch == epoch && !stat.candidate) {
                break;
            }
        }
        within("the region is writable", async { while self.status().await.writable_regions == 0 {} }).await;
    }

    /// Tells the datanode to follow, and waits until the copy is warm.
    async fn follow(&mut self, target: RegionTarget) {
        self.instruct_ok(Action::FollowRegions(FollowRegions { regions: vec![target] })).await;
        within("the follower is warm", async { while self.status().await.followers_warm == 0 {} }).await;
    }

    async fn status(&self) -> DatanodeStatusResponse {
        self.kv.clone().status(DatanodeStatusRequest {}).await.unwrap().into_inner()
    }

    /// Runs `datanode health`, and returns its error message or its output.
    fn health(&self, flags: &[&str]) -> Result<String, String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_datanode"));
        command.args(["health", "--timeout", "20s", "--grpc-addr", &self.addr]).args(flags);
        let (output, text) = (command.output().unwrap(), |bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    async fn put(&self, key: &str) -> Result<u64, Status> {
        put(self.kv.clone(), key).await
    }

    async fn get(&self, key: &str) -> Option<Vec<u8>> {
        self.get_as_of(key, None).await
    }

    async fn get_as_of(&self, key: &str, max_age_ms: Option<u64>) -> Option<Vec<u8>> {
        let request = GetRequest { region_id: REGION, key: key.into(), max_age_ms };
        self.kv.clone().get(request).await.unwrap().into_inner().value
    }
}

async fn put(mut kv: KeyValueClient<Channel>, key: &str) -> Result<u64, Status> {
    let request = PutRequest { region_id: REGION, key: key.into(), value: b"v".to_vec() };
    kv.put(request).await.map(|response| response.into_inner().epoch)
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn target(epoch: u64) -> RegionTarget {
    RegionTarget { region_id: REGION, epoch, ..RegionTarget::default() }
}

fn inspect(shared: &Path) -> Vec<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_datanode")).arg("inspect").arg(shared).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Returns the numeric field `name` from a line of JSON.
fn field(line: &str, name: &str) -> u64 {
    let rest = line.split_once(&format!("\"{name}\":")).unwrap_or_else(|| panic!("{name}: {line}")).1;
    rest.split([',', '}']).next().unwrap().parse().unwrap_or_else(|_| panic!("{name}: {line}"))
}

/// Migrates a region under continuous writes. Checks that the new leader has every acknowledged key, and that
/// the two nodes never wrote at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn a_region_moves_under_constant_writes_and_loses_nothing() {
    let mut fake = FakeMetasrv::start().await;
    let place = tempfile::tempdir().unwrap();
    let mut from = Node::start(&mut fake, place.path(), 1).await;
    let mut to = Node::start(&mut fake, place.path(), 2).await;
    from.instruct_ok(Action::OpenRegions(OpenRegions { regions: vec![target(5)] })).await;
    from.owns(5).await;
    from.put("first").await.unwrap();
    let candidate = RegionTarget { candidate: true, ..target(5) };
    to.instruct_ok(Action::OpenRegions(OpenRegions { regions: vec![candidate] })).await;
    assert_eq!(to.put("x").await.unwrap_err().code(), Code::FailedPrecondition);
    let strict = GetRequest { region_id: REGION, key: "first".into(), ..GetRequest::default() };
    assert_eq!(to.kv.clone().get(strict).await.unwrap_err().code(), Code::FailedPrecondition);
    assert!(to.get_as_of("first", Some(60_000)).await.is_some(), "a candidate follows its leader");
    from.put("then").await.unwrap();
    assert_eq!(to.get_as_of("then", Some(60_000)).await, None);
    assert_eq!(to.get_as_of("then", Some(0)).await, Some(b"v".to_vec()));

    let nodes = [from.kv.clone(), to.kv.clone()];
    let (stop, mut stopped) = tokio::sync::watch::channel(false);
    let writer = tokio::spawn(async move {
        let mut acknowledged = Vec::new();
        for number in 0.. {
            if *stopped.borrow_and_update() {
                break;
            }
            let key = format!("{number:06}");
            match put(nodes[0].clone(), &key).await {
                Ok(epoch) => acknowledged.push((key, epoch)),
                Err(_) => {
                    let epoch = put(nodes[1].clone(), &key).await;
                    acknowledged.extend(epoch.ok().map(|epoch| (key, epoch)));
                }
            }
        }
        acknowledged
    });
    while from.get("000005").await.is_none() {
        tokio::task::yield_now().await;
    }
    let stopped =
        from.instruct_ok(Action::DowngradeRegions(DowngradeRegions { regions: vec![target(5)] })).await;
    assert!(stopped.position > 5);
    assert_eq!(from.put("late").await.unwrap_err().code(), Code::FailedPrecondition);
    let behind = RegionTarget { position: stopped.position, ..target(5) };
    let caught_up = to.instruct_ok(Action::CatchUpRegions(CatchUpRegions { regions: vec![behind] })).await;
    assert_eq!(caught_up.position, stopped.position, "nobody writes meanwhile");
    to.instruct_ok(Action::UpgradeRegions(UpgradeRegions { regions: vec![target(6)] })).await;
    to.owns(6).await;
    within("the new leader takes puts", async { while to.put("second").await.is_err() {} }).await;
    tokio::time::timeout(Duration::from_millis(100), std::future::pending::<()>()).await.unwrap_err();
    stop.send_replace(true);
    let acknowledged = within("the writer ends", writer).await.unwrap();

    for epoch in [5, 6] {
        assert!(acknowledged.iter().any(|(_, under)| *under == epoch), "nothing was written under {epoch}");
    }
    for (key, _) in &acknowledged {
        assert!(to.get(key).await.is_some(), "{key} is lost");
    }
    assert!(to.get("first").await.is_some());
    assert_eq!(to.get("late").await, None);

    let segments = inspect(&place.path().join("shared"));
    let seen: Vec<_> = segments.iter().map(|line| (field(line, "epoch"), field(line, "node"))).collect();
    assert_eq!(seen, [(5, 1), (6, 2)]);
    assert_eq!(field(&segments[0], "counted"), stopped.position);
    let intervals = std::fs::read_to_string(place.path().join("intervals")).unwrap();
    let of = |epoch| intervals.lines().filter(move |line| field(line, "epoch") == epoch);
    let last = of(5).map(|line| field(line, "until")).max().unwrap();
    let first = of(6).map(|line| field(line, "from")).min().unwrap();
    assert!(last < first, "two nodes wrote at one time");
    println!("nobody wrote for {:?}", Duration::from_nanos(first - last));
}

/// Checks that a streamed put that waits for a candidate region does not delay the next put, which is refused
/// at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_put_overtakes_one_that_waits_for_its_region() {
    let mut fake = FakeMetasrv::start().await;
    let place = tempfile::tempdir().unwrap();
    let mut node = Node::start(&mut fake, place.path(), 1).await;
    let candidate = RegionTarget { candidate: true, ..target(5) };
    node.instruct_ok(Action::OpenRegions(OpenRegions { regions: vec![candidate] })).await;
    let puts = [REGION, REGION + 1]
        .map(|id| StreamedPut { id, put: Some(PutRequest { region_id: id, ..PutRequest::default() }) });
    let outcomes = KeyValueStreamClient::new(node.channel.clone()).put(tokio_stream::iter(puts)).await;
    let mut outcomes = outcomes.unwrap().into_inner();
    for id in [REGION + 1, REGION] {
        let outcome = within("an outcome", outcomes.message()).await.unwrap().unwrap();
        assert_eq!((outcome.id, Code::from(outcome.code)), (id, Code::FailedPrecondition));
    }
}

/// Deletes a region's folder under its writer. Checks that the datanode fails the put, gives up the region,
/// and reopens it only after an operator accepts the loss.
#[tokio::test(flavor = "multi_thread")]
async fn a_region_whose_files_vanish_is_given_up_and_not_begun_anew() {
    let mut fake = FakeMetasrv::start().await;
    let place = tempfile::tempdir().unwrap();
    let mut node = Node::start(&mut fake, place.path(), 1).await;
    let open = |target| Action::OpenRegions(OpenRegions { regions: vec![target] });
    node.instruct_ok(open(target(5))).await;
    node.owns(5).await;
    node.put("first").await.unwrap();
    std::fs::remove_dir_all(place.path().join("shared").join(REGION.to_string())).unwrap();
    assert_eq!(node.put("lost").await.unwrap_err().code(), Code::Unknown);
    let given_up = loop {
        let request = node.stream.request().await;
        if let [given_up] = &request.given_up_regions[..] {
            break given_up.clone();
        }
        node.renew(&request).await;
    };
    assert_eq!((given_up.region_id, given_up.epoch), (REGION, 5));
    assert!(given_up.why.contains("is missing from"), "{given_up:?}");
    assert_eq!(node.put("later").await.unwrap_err().code(), Code::FailedPrecondition);

    let missing = node.instruct(open(target(6))).await;
    assert!(missing.error.contains("files of region 3 are missing"), "{missing:?}");
    node.instruct_ok(open(RegionTarget { loss_accepted: true, ..target(7) })).await;
    node.owns(7).await;
    assert_eq!(node.get("first").await, None);
    node.put("anew").await.unwrap();
}

/// Reads at a follower, shrinks its range as a split does, and promotes it. The follower polls only every ten
/// minutes, so each later follow is one that a read or an instruction has caused.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_bounded_reads_in_its_range_and_is_promoted_without_a_load() {
    let (mut fake, place) = (FakeMetasrv::start().await, tempfile::tempdir().unwrap());
    let flags = ["--follow-interval", "10m"];
    let mut writer = Node::start_with(&mut fake, place.path(), 1, &flags).await;
    let mut follower = Node::start_with(&mut fake, place.path(), 2, &flags).await;
    let below = |end: &str| Some(KeyRange { keyspace_id: 1, end: end.into(), ..KeyRange::default() });
    let keys = |epoch, end| RegionTarget { range: below(end), ..target(epoch) };
    let open = |target| Action::OpenRegions(OpenRegions { regions: vec![target] });
    writer.instruct_ok(open(keys(5, ""))).await;
    writer.owns(5).await;
    writer.put("a").await.unwrap();
    follower.follow(keys(5, "")).await;
    writer.put("x").await.unwrap();
    assert!(follower.get_as_of("a", Some(60_000)).await.is_some());
    assert_eq!(follower.get_as_of("x", Some(60_000)).await, None);
    assert!(follower.get_as_of("x", Some(0)).await.is_some());
    let kv = follower.kv.clone();
    let refusal = async |key: &str, max_age_ms| {
        let request = GetRequest { region_id: REGION, key: key.into(), max_age_ms };
        kv.clone().get(request).await.unwrap_err().code()
    };
    assert_eq!(refusal("a", None).await, Code::FailedPrecondition);
    assert_eq!(follower.put("b").await.unwrap_err().code(), Code::FailedPrecondition);

    writer.instruct_ok(open(keys(6, "m"))).await;
    assert_eq!(refusal("a", Some(0)).await, Code::FailedPrecondition, "it has not been told the epoch");
    follower.follow(keys(6, "m")).await;
    assert_eq!(refusal("x", Some(60_000)).await, Code::FailedPrecondition);
    let scan = ScanRequest { region_id: REGION, max_age_ms: Some(60_000), ..ScanRequest::default() };
    let page = kv.clone().scan(scan).await.unwrap().into_inner();
    assert_eq!((page.pairs.len(), page.range), (1, below("m")));

    follower.instruct_ok(open(keys(7, "m"))).await;
    follower.owns(7).await;
    follower.put("b").await.unwrap();
    writer.follow(keys(7, "m")).await;
    assert!(writer.get_as_of("b", Some(0)).await.is_some());
    let counts =
        |status: DatanodeStatusResponse| (status.open_regions, status.followers, status.region_loads);
    assert_eq!([counts(writer.status().await), counts(follower.status().await)], [(0, 1, 0), (1, 0, 1)]);
}

/// Checks that `--ready` fails until metasrv reports the warm-up as complete, or until the limit has passed.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_readiness_probe_waits_for_followers() {
    let (mut fake, place) = (FakeMetasrv::start().await, tempfile::tempdir().unwrap());
    let node = Node::start_with(&mut fake, place.path(), 1, &[]).await;
    assert_eq!(node.health(&[]), Ok(String::new()));
    assert!(node.health(&["-v"]).unwrap().contains("warming up"));
    for flags in [&["--ready"][..], &["--ready", "--live"]] {
        assert!(node.health(flags).unwrap_err().contains("is warming up"));
    }
    let ready = HeartbeatResponse { header: Some(header(1)), followers_ready: true, ..Default::default() };
    node.stream.respond(ready).await;
    within("the warm-up ends", async { while node.status().await.warming_up {} }).await;
    assert_eq!(node.health(&["--ready"]), Ok(String::new()));

    let limited = Node::start_with(&mut fake, place.path(), 2, &["--warm-up-limit", "100ms"]).await;
    within("the limit passes", async { while limited.status().await.warming_up {} }).await;
    assert_eq!(limited.health(&["--ready"]), Ok(String::new()));
}
