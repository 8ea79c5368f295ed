//! Tests of the instructions that open a region for writing, check a take-over and list the stored regions.

use metasrv_fakes::replica::eventually;
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{
    self, Capability, CheckTakeOver, KeyRange, ListStoredRegions, OpenRegions, RegionOutcome, RegionTarget,
    UpgradeRegions,
};

use super::instruction::push;
use super::migration::outcome;
use super::*;
use crate::abilities::{Abilities, Recovery, StoredRegion, TakeOverCheck, TakeOverProposal};
use crate::open_request::OpenRequest;

/// A region server that records its calls.
#[derive(Default)]
struct Recorder {
    calls: Mutex<Vec<String>>,
    /// The call that fails, and the call that panics.
    faults: Mutex<(&'static str, &'static str)>,
}

impl Recorder {
    fn note(&self, call: String) -> Result<(), RegionError> {
        self.calls.lock().push(call.clone());
        let (fails, panics) = *self.faults.lock();
        assert!(call != panics, "a bug in {call}");
        if call == fails { Err(RegionError::new("")) } else { Ok(()) }
    }

    async fn expect(&self, calls: &[&str]) {
        eventually("all calls are made", || self.calls.lock().len() >= calls.len()).await;
        assert_eq!(std::mem::take(&mut *self.calls.lock()), calls);
    }
}

#[async_trait]
impl RegionServer for Recorder {
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        self.note(format!("open {region} at {}", options.epoch))
    }
    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let call = if request.is_upgrade { "upgrade" } else { "open" };
        self.note(format!("{call} {} at {}", request.region, request.epoch))?;
        let Some(part) = &request.take_over else { return Ok(()) };
        self.note(format!("take over {} at {}", part.from, part.epoch))
    }
    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.note(format!("close {region}"))
    }
    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
}

/// A region server that overrides `open_for_writing` and has every ability that the handshake announces.
#[derive(Default)]
struct ServerWithAbilities(Mutex<Vec<OpenRequest>>);

#[async_trait]
impl RegionServer for ServerWithAbilities {
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }
    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        self.0.lock().push(request.clone());
        Ok(())
    }
    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: "disk".to_owned(), fences: true })
    }
    fn abilities(&self) -> Abilities<'_> {
        Abilities::default()
            .with_recovery(self)
            .with_take_over_check(self)
            .with_storage_instance(Some("boot/8"))
    }
}

#[async_trait]
impl TakeOverCheck for ServerWithAbilities {
    async fn check_take_over(&self, proposal: &TakeOverProposal) -> Result<(), RegionError> {
        proposal
            .merge_into
            .map_or(Ok(()), |region| Err(RegionError::new(format!("{region} has not compacted"))))
    }
}

#[async_trait]
impl Recovery for ServerWithAbilities {
    async fn stored_regions(&self, after: RegionId, _: usize) -> Result<Vec<StoredRegion>, RegionError> {
        assert!(after < RegionId(4), "a bug in the listing");
        let ranges = vec![(Epoch(1), keys("m")), (Epoch(2), keys("m"))];
        Ok(vec![StoredRegion { ranges, unrecorded_writes: true, ..StoredRegion::new(RegionId(4), Epoch(3)) }])
    }
}

struct InstructedNode {
    node: Node,
    stream: FakeStream,
    handshake: HeartbeatRequest,
    last_id: u64,
}

impl InstructedNode {
    async fn start(server: Arc<dyn RegionServer>) -> InstructedNode {
        let mut node = Node::start(|options| options.region_server = server).await;
        let (handshake, stream) = node.stream().await;
        InstructedNode { node, stream, handshake, last_id: 0 }
    }

    async fn send(&mut self, action: Action) -> RegionOutcome {
        self.last_id += 1;
        push(&self.stream, 1, self.last_id, 1, action).await;
        outcome(&mut self.stream, self.last_id).await
    }

    async fn open(&mut self, target: RegionTarget) -> String {
        self.send(Action::OpenRegions(OpenRegions { regions: vec![target] })).await.error
    }
}

fn keys(start: &str) -> KeyRange {
    KeyRange { keyspace_id: 1, start: start.into(), ..KeyRange::default() }
}

fn plain_target(region_id: u64, epoch: u64) -> RegionTarget {
    RegionTarget { region_id, epoch, ..RegionTarget::default() }
}

/// Returns a target with the keys from `start` on, which takes over the keys from `m` on. That is a split if
/// `start` is `m`, and otherwise a merge.
fn take_over_target(region: u64, epoch: u64, start: &str, from: u64) -> RegionTarget {
    let part = admin::RegionPart { region_id: from, epoch: 2, range: Some(keys("m")) };
    RegionTarget { range: Some(keys(start)), takes_over: Some(part), ..plain_target(region, epoch) }
}

#[tokio::test]
async fn the_source_of_a_take_over_is_closed_unless_this_datanode_hosts_it() {
    let server = Arc::new(Recorder::default());
    let mut node = InstructedNode::start(server.clone()).await;
    assert_eq!(node.open(plain_target(1, 2)).await, "");
    assert_eq!(node.open(take_over_target(2, 2, "m", 1)).await, "");
    server.expect(&["open 1 at 2", "open 2 at 2", "take over 1 at 2"]).await;
    node.send(Action::UpgradeRegions(UpgradeRegions { regions: vec![take_over_target(2, 3, "m", 9)] })).await;
    server.expect(&["upgrade 2 at 3", "take over 9 at 2", "close 9"]).await;
}

/// Checks that a failed take-over closes the region in both the region server and the keeper. Covers an empty
/// error message and a panic, for a new region and for one that is open under a lower epoch.
#[tokio::test]
async fn a_failed_open_closes_the_region() {
    let server = Arc::new(Recorder::default());
    let mut node = InstructedNode::start(server.clone()).await;
    let call = "take over 1 at 2";
    node.open(plain_target(1, 2)).await;
    server.expect(&["open 1 at 2"]).await;
    for (region, faults, reason) in
        [(2, (call, ""), "no reason"), (3, ("", call), "panicked: a bug in take over")]
    {
        *server.faults.lock() = faults;
        let (open, close) = (|epoch| format!("open {region} at {epoch}"), format!("close {region}"));
        let error = node.open(take_over_target(region, 2, "m", 1)).await;
        assert!(error.contains(reason), "{error}");
        server.expect(&[&open(2), call, &close]).await;
        assert_eq!(node.open(plain_target(region, 3)).await, "");
        assert_ne!(node.open(take_over_target(region, 4, "", 1)).await, "");
        server.expect(&[&open(3), &open(4), call, &close]).await;
        assert!(node.node.task.keeper().region(RegionId(region)).is_none());
    }
    *server.faults.lock() = ("", "open 7 at 1");
    let error = node.open(RegionTarget { candidate: true, ..plain_target(7, 1) }).await;
    assert!(error.contains("a bug in open 7"), "{error}");
    server.expect(&["open 7 at 1", "close 7"]).await;
}

#[tokio::test]
async fn open_for_writing_gets_everything_in_one_call() {
    let server = Arc::new(ServerWithAbilities::default());
    let mut node = InstructedNode::start(server.clone()).await;
    node.open(RegionTarget { candidate: true, ..plain_target(1, 4) }).await;
    node.send(Action::UpgradeRegions(UpgradeRegions { regions: vec![take_over_target(1, 5, "", 2)] })).await;
    node.open(take_over_target(3, 6, "m", 1)).await;
    let requests = server.0.lock().clone();
    let seen = |it: &OpenRequest| (it.region.0, it.epoch.0, it.is_upgrade, it.is_merge, it.source_epoch());
    assert_eq!(
        requests.iter().map(seen).collect::<Vec<_>>(),
        [(1, 5, true, true, Some(Epoch(5))), (3, 6, false, false, Some(Epoch(2)))]
    );
    assert_eq!(requests[0].range, Some(keys("")));
    assert_eq!(requests[0].installation, metasrv_fakes::replica::header(1).installation);
}

/// The server only lists its regions. Region 4 has the keys from `m` on under epoch 2, and was fenced under epoch 3.
#[tokio::test]
async fn an_open_that_contradicts_the_listed_ranges_never_reaches_the_server() {
    let server = Arc::new(ServerWithAbilities::default());
    let mut node = InstructedNode::start(server.clone()).await;
    let target = |range, range_epoch| RegionTarget { range: Some(range), range_epoch, ..plain_target(4, 9) };
    let narrower = KeyRange { end: "t".into(), ..keys("m") };
    for (target, misfit) in [
        (target(KeyRange { keyspace_id: 2, ..keys("m") }, 9), admin::Misfit::OtherRegion),
        (RegionTarget { created_at_ms: 5, ..plain_target(4, 9) }, admin::Misfit::OtherRegion),
        (target(narrower.clone(), 2), admin::Misfit::OutdatedRange),
    ] {
        for candidate in [false, true] {
            let regions = vec![RegionTarget { candidate, ..target.clone() }];
            let outcome = node.send(Action::OpenRegions(OpenRegions { regions })).await;
            assert_eq!((outcome.misfit(), outcome.storage_epoch), (misfit, 0), "{}", outcome.error);
        }
    }
    assert!(server.0.lock().is_empty() && node.node.task.keeper().is_empty());
    assert_eq!(node.open(target(narrower, 3)).await, "");
}

/// Checks that a region gets no read guard between a take-over and its first lease. A restore may have
/// returned the keys to their source, which the region's own epoch in the storage would not show.
#[tokio::test]
async fn a_taker_serves_no_read_before_its_first_lease() {
    let mut node = InstructedNode::start(Arc::new(ServerWithAbilities::default())).await;
    assert_eq!(node.open(plain_target(1, 2)).await, "");
    assert_eq!(node.open(take_over_target(2, 2, "m", 1)).await, "");
    let keeper = node.node.task.keeper();
    assert!(keeper.read_guard(RegionId(1)).is_ok());
    assert!(matches!(
        keeper.read_guard(RegionId(2)),
        Err(crate::lease::write_guard::NotWritable::NotLeased(_))
    ));
}

#[tokio::test]
async fn a_fenced_region_gets_its_range_under_the_same_epoch() {
    let server = Arc::new(ServerWithAbilities::default());
    let mut node = InstructedNode::start(server.clone()).await;
    let ranged = RegionTarget { range: Some(keys("m")), ..plain_target(1, 4) };
    for target in [plain_target(1, 4), ranged.clone(), ranged, plain_target(1, 4)] {
        assert_eq!(node.open(target).await, "");
    }
    assert_eq!(node.node.task.keeper().range(RegionId(1)), Some(keys("m")));
    assert_eq!(server.0.lock().len(), 2);
}

#[tokio::test]
async fn abilities_are_announced_and_answer() {
    let offers = |node: &InstructedNode| {
        [Capability::ChecksTakeOvers, Capability::ListsStoredRegions]
            .map(|capability| node.handshake.capabilities.contains(&capability.into()))
    };
    let list = |after_region_id| Action::ListStoredRegions(ListStoredRegions { after_region_id });
    let mut without = InstructedNode::start(Arc::new(Recorder::default())).await;
    assert_eq!(offers(&without), [false, false]);
    assert!(without.send(list(0)).await.error.contains("cannot list"));

    let mut node = InstructedNode::start(Arc::new(ServerWithAbilities::default())).await;
    assert_eq!(offers(&node), [true, true]);
    let storage = node.handshake.storage.clone().unwrap();
    assert_eq!((storage.instance.as_str(), storage.writes_until_refused), ("boot/8", Some(false)));
    let part = take_over_target(1, 2, "", 2).takes_over;
    let check =
        |region_id, merge| Action::CheckTakeOver(CheckTakeOver { region_id, part: part.clone(), merge });
    assert_eq!(node.send(check(0, false)).await.error, "");
    assert_eq!(node.send(check(1, true)).await.error, "1 has not compacted");
    let listed = node.send(list(0)).await;
    assert_eq!((listed.region_id, listed.storage_epoch, listed.unrecorded_writes), (4, 3, true));
    assert_eq!(listed.stored_ranges, [admin::StoredRange { epoch: 2, range: Some(keys("m")) }]);
    assert!(node.send(list(4)).await.error.contains("a bug in the listing"));
}

#[tokio::test]
async fn keyspaces_are_checked_and_announced() {
    let mut node = Node::start(|options| options.info.keyspaces = vec!["orders".to_owned()]).await;
    assert_eq!(node.stream().await.0.info.unwrap().keyspaces, ["orders"]);
    let many = (0..=HeartbeatTaskOptions::MAX_KEYSPACES).map(|number| format!("k{number}")).collect();
    for names in [vec!["Orders".to_owned()], many] {
        let client = MetaClient::datanode([node.fake.addr.clone()], 1).unwrap();
        let options = HeartbeatTaskOptions::new(client, "127.0.0.1:1", node.server.clone());
        let invalid = HeartbeatTask::try_new(options.with_keyspaces(names)).err().unwrap();
        assert_eq!(invalid.violations[0].field, "info.keyspaces");
    }
}
