//! Tests of followers, and of migrations that load ahead. Each counts the calls of `load` on each node.

use tokio::time::{Instant, sleep};

use super::memory::{PANICS_IN_APPLY, UNDECODABLE};
use super::*;
use crate::shard::Codec;
use crate::{
    Epoch, FollowOutcome, FollowerState, Following as _, OpenOptions, OpenRequest, RegionServer as _,
};

/// Node 1 owns the only region, and nodes 2 and 3 have nothing.
struct Trio {
    metasrv: TestMetasrv,
    nodes: Vec<Node<Counters>>,
    stores: [Memory; 3],
    region: RegionId,
}

impl Trio {
    async fn start_on(stores: [Memory; 3]) -> Trio {
        let metasrv = TestMetasrv::start();
        let mut nodes = vec![join(&metasrv, 1, &stores[0]).await];
        let region = metasrv.create_keyspace("counters", &[]).await.unwrap()[0];
        nodes.extend([join(&metasrv, 2, &stores[1]).await, join(&metasrv, 3, &stores[2]).await]);
        Trio { metasrv, nodes, stores, region }
    }

    async fn start() -> Trio {
        Trio::start_fencing(false).await
    }

    async fn start_fencing(fences: bool) -> Trio {
        let store = Memory::with_log();
        Trio::start_on([store.connect(), store.connect(), store].map(|it| it.fencing(fences))).await
    }

    /// Starts with a warm follower on node 2, and one increment of "a".
    async fn followed() -> Trio {
        Trio::start().await.follow().await
    }

    async fn follow(self) -> Trio {
        let trio = self;
        increment(&trio.nodes[0], "a").await.unwrap();
        trio.metasrv.add_follower(trio.region, 2).await.unwrap();
        assert_eq!(trio.loads(), [1, 1, 0]);
        trio
    }

    fn loads(&self) -> [u32; 3] {
        self.stores.each_ref().map(|store| store.link().loads)
    }

    async fn write(&self, node: usize, key: &str, times: u32) {
        for _ in 0..times {
            increment(&self.nodes[node - 1], key).await.unwrap();
        }
    }

    /// Reads with an age of zero.
    async fn read(&self, node: usize, key: &str) -> Result<u64> {
        self.nodes[node - 1].read_within(key, Duration::ZERO, |state| state.get(key)).await
    }

    /// Fails the region over from node 1.
    async fn fail_over(&self) {
        self.metasrv.disconnect(1);
        self.metasrv.advance(10 * SECOND).await;
    }
}

async fn join(metasrv: &TestMetasrv, id: u64, store: &Memory) -> Node<Counters> {
    metasrv.unverified_node(id, &format!("node-{id}:1"), store.clone(), NodeOptions::default()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_follower_applies_changes_and_serves_reads_within_their_age() {
    let trio = Trio::followed().await;
    trio.write(1, "a", 20).await;
    assert_eq!(trio.read(2, "a").await, Ok(21));
    trio.write(1, "a", 1).await;
    let within = async |age| trio.nodes[1].read_within("a", age, |state| state.get("a")).await;
    assert_eq!(within(5 * SECOND).await, Ok(21), "the copy is young enough as it is");
    assert_retry(count(&trio.nodes[1], "a").await, "does not own the key");
    assert_retry(trio.read(3, "a").await, "does not own the key");
    assert_eq!([0, 1, 2].map(|index| trio.nodes[index].follows("a")), [false, true, false]);

    trio.stores[1].link().is_down = true;
    sleep(6 * SECOND).await;
    assert!(matches!(within(5 * SECOND).await, Err(Error::Retry(_))));
    trio.stores[1].link().is_down = false;
    assert_eq!((within(5 * SECOND).await, trio.loads()), (Ok(22), [1, 1, 0]));
}

#[tokio::test(start_paused = true)]
async fn a_failover_loads_neither_the_promoted_follower_nor_the_other() {
    let trio = Trio::start_fencing(true).await.follow().await;
    trio.metasrv.add_follower(trio.region, 3).await.unwrap();
    // Node 1 keeps writing until it is fenced, so the promotion has entries left to apply.
    trio.metasrv.advance(2 * SECOND).await;
    trio.metasrv.disconnect(1);
    while increment(&trio.nodes[0], "a").await.is_ok() {
        sleep(50 * MILLISECOND).await;
    }
    trio.metasrv.writable(&[trio.region]).await.unwrap();
    let owner = trio.metasrv.route(trio.region).unwrap().0 as usize;
    let (other, expected) = (5 - owner, trio.stores[0].row("a") + 1);
    assert_eq!(increment(&trio.nodes[owner - 1], "a").await, Ok(expected));
    trio.metasrv.warm(trio.region, other as u64).await.unwrap();
    assert_eq!((trio.read(other, "a").await, trio.loads()), (Ok(expected), [1, 1, 1]));
}

#[tokio::test(start_paused = true)]
async fn an_owner_and_its_follower_swap_roles_without_loading() {
    let trio = Trio::followed().await;
    for (expected, (owner, follower)) in (2..).zip([(2, 1), (1, 2), (2, 1)]) {
        trio.metasrv.move_region(trio.region, owner as u64).await.unwrap();
        trio.write(owner, "a", 1).await;
        trio.metasrv.warm(trio.region, follower as u64).await.unwrap();
        assert_eq!((trio.read(follower, "a").await, trio.loads()), (Ok(expected), [1, 1, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_demoted_owner_drops_a_state_in_doubt() {
    for has_landed in [true, false] {
        let trio = Trio::followed().await;
        // The reload after the unknown outcome is still running when the region leaves.
        trio.stores[0].link().load_time = 5 * SECOND;
        trio.stores[0].link().lose_commit = Some(has_landed);
        assert!(matches!(increment(&trio.nodes[0], "a").await, Err(Error::Unknown(_))));
        trio.metasrv.move_region(trio.region, 2).await.unwrap();
        trio.metasrv.warm(trio.region, 1).await.unwrap();
        let expected = Ok(1 + u64::from(has_landed));
        assert_eq!((trio.read(1, "a").await, trio.read(2, "a").await), (expected.clone(), expected));
        assert_eq!(trio.loads(), [3, 1, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_former_owner_that_missed_a_whole_epoch_loads() {
    let trio = Trio::start_fencing(true).await.follow().await;
    trio.metasrv.advance(2 * SECOND).await;
    trio.fail_over().await;
    trio.write(2, "a", 1).await;
    trio.metasrv.move_region(trio.region, 3).await.unwrap();
    let (server, epoch) = (&trio.nodes[0].shared.server, trio.metasrv.route(trio.region).unwrap().1);
    let range = server.region(trio.region).unwrap().range.clone();
    server.open(trio.region, OpenOptions::new(epoch)).await.unwrap();
    assert_eq!(server.follow(trio.region, epoch, Some(&range)).await, Ok(FollowOutcome::Current));
    let (_, copy) = server.copies.find(b"a").unwrap();
    assert_eq!((copy.view(epoch, b"a", |state| state.get("a")), trio.loads()[0]), (Some(2), 2));
}

/// The longer load outlasts the time that metasrv gives a candidate.
#[tokio::test(start_paused = true)]
async fn a_migration_without_followers_loads_while_the_owner_writes() {
    for (is_fenced, load_time, max_pause) in [(false, 20, 1), (true, 20, 1), (true, 130, 75)] {
        let trio = Trio::start_fencing(is_fenced).await;
        trio.metasrv.advance(2 * SECOND).await;
        trio.stores[1].link().load_time = load_time * SECOND;
        let write = async {
            let (mut expected, mut written_at) = (1, Instant::now());
            while trio.metasrv.route(trio.region).unwrap().0 == 1 {
                if let Ok(written) = increment(&trio.nodes[0], "a").await {
                    assert_eq!(written, expected);
                    (expected, written_at) = (expected + 1, Instant::now());
                }
                sleep(load_time * SECOND / 40).await;
            }
            (expected, written_at)
        };
        let (moved, (expected, written_at)) = tokio::join!(trio.metasrv.move_region(trio.region, 2), write);
        moved.unwrap();
        assert_eq!((increment(&trio.nodes[1], "a").await, trio.loads()), (Ok(expected), [1, 1, 0]));
        assert!(
            expected > 15 && written_at.elapsed() < (max_pause + 1) * SECOND,
            "{:?}",
            written_at.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_a_follower_cannot_apply_makes_it_load_and_fails_no_write() {
    let too_large = "k".repeat(crate::shard::codec::MAX_CHANGE_BYTES);
    for key in [UNDECODABLE, PANICS_IN_APPLY, &too_large] {
        let trio = Trio::followed().await;
        for key in ["a", key, "a"] {
            trio.write(1, key, 1).await;
        }
        assert_eq!((trio.read(2, key).await, trio.read(2, "a").await), (Ok(1), Ok(3)));
        assert_eq!(trio.loads()[1], 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_behind_the_log_loads_again_and_so_does_its_promotion() {
    let trio = Trio::followed().await;
    trio.write(1, "b", 1).await;
    trio.write(1, "a", 60).await;
    assert_eq!((trio.read(2, "b").await, trio.loads()), (Ok(1), [1, 2, 0]));

    trio.write(1, "b", 1).await;
    trio.write(1, "a", 60).await;
    let server = &trio.nodes[1].shared.server;
    let owned = trio.nodes[0].shared.server.region(trio.region).unwrap();
    let request = OpenRequest::new(trio.region, owned.claim.epoch.next()).with_range(owned.range.clone());
    let request = OpenRequest { is_upgrade: true, installation: owned.claim.installation, ..request };
    server.open_for_writing(&request).await.unwrap();
    assert_eq!((server.region(trio.region).unwrap().state().unwrap().get("b"), trio.loads()), (2, [1, 3, 0]));
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_cannot_catch_up_after_its_loads_is_reported() {
    let trio = Trio::start().await;
    trio.stores[1].link().load_time = SECOND;
    let write = async {
        loop {
            trio.write(1, UNDECODABLE, 1).await;
            sleep(SECOND / 2).await;
        }
    };
    let added = tokio::select! {
        added = trio.metasrv.add_follower(trio.region, 2) => added,
        never = write => never,
    };
    let why = added.unwrap_err().to_string();
    assert!(why.contains("cannot be decoded") && !why.contains("unknown variant"), "{why}");
    assert_eq!(trio.loads()[1], 3);
}

#[tokio::test(start_paused = true)]
async fn writes_of_an_owner_that_does_not_log_are_not_missed() {
    let store = Memory::with_log();
    let trio = Trio::start_on([store.connect(), store.connect(), store.without_log()]).await;
    trio.metasrv.add_follower(trio.region, 2).await.unwrap();
    // The follower hears nothing of that owner's epoch.
    trio.stores[1].link().is_down = true;
    trio.metasrv.move_region(trio.region, 3).await.unwrap();
    trio.write(3, "a", 1).await;
    trio.metasrv.move_region(trio.region, 1).await.unwrap();
    assert_eq!(trio.loads(), [2, 1, 1], "loading ahead of an owner without a log would be wasted");
    trio.stores[1].link().is_down = false;
    trio.metasrv.warm(trio.region, 2).await.unwrap();
    assert_eq!((trio.read(2, "a").await, trio.loads()), (Ok(1), [2, 2, 1]));

    trio.metasrv.move_region(trio.region, 3).await.unwrap();
    let error = trio.metasrv.warm(trio.region, 2).await.unwrap_err();
    assert!(error.to_string().contains("does not log its changes"), "{error}");
    assert_eq!(trio.nodes[1].followers()[0].state, FollowerState::Failed);
}

#[tokio::test(start_paused = true)]
async fn a_region_migrates_to_a_follower_that_has_failed() {
    let store = Memory::with_log();
    let trio = Trio::start_on([store.without_log(), store.connect(), store.connect()]).await;
    trio.write(1, "a", 1).await;
    assert!(trio.metasrv.add_follower(trio.region, 2).await.is_err());
    trio.metasrv.move_region(trio.region, 2).await.unwrap();
    assert_eq!(count(&trio.nodes[1], "a").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn a_follower_notices_a_restore_although_the_indexes_match() {
    for writes_after_restore in [0, 1, 2] {
        let trio = Trio::followed().await;
        let backup = trio.stores[0].backup();
        trio.write(1, "lost", 1).await;
        assert_eq!(trio.read(2, "lost").await, Ok(1));
        trio.stores[0].restore(backup);
        trio.write(1, "b", writes_after_restore).await;
        let found = (trio.read(2, "lost").await, trio.read(2, "b").await);
        assert_eq!(found, (Ok(0), Ok(writes_after_restore.into())));
    }
}

#[tokio::test(start_paused = true)]
async fn splits_and_merges_load_followers_and_show_no_old_data() {
    let trio = Trio::followed().await;
    trio.write(1, "z", 1).await;
    trio.stores[1].link().load_time = 3 * SECOND;
    let right = trio.metasrv.split(trio.region, b"m").await.unwrap();
    trio.write(1, "z", 1).await;
    assert!(matches!(trio.read(2, "z").await, Err(Error::Retry(_))));
    for region in [trio.region, right] {
        trio.metasrv.warm(region, 2).await.unwrap();
    }
    assert_eq!(trio.read(2, "z").await, Ok(2));
    assert_eq!(trio.nodes[1].read_within("a", SECOND, |state| state.0.len()).await, Ok(1));

    trio.write(1, "z", 1).await;
    trio.metasrv.merge(trio.region, right).await.unwrap();
    trio.metasrv.warm(trio.region, 2).await.unwrap();
    assert_eq!((trio.read(2, "z").await, trio.loads()[1]), (Ok(3), 4));
    trio.metasrv.advance(30 * SECOND).await;
    assert_eq!(trio.stores[0].logged_changes(), 0, "the merged region's entries are swept");
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_misses_a_split_and_its_merge_loads_again() {
    let trio = Trio::followed().await;
    trio.stores[1].link().is_down = true;
    let right = trio.metasrv.split(trio.region, b"m").await.unwrap();
    trio.write(1, "z", 1).await;
    trio.metasrv.merge(trio.region, right).await.unwrap();
    trio.stores[1].link().is_down = false;
    trio.metasrv.warm(trio.region, 2).await.unwrap();
    assert_eq!(trio.read(2, "z").await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn another_epoch_in_the_store_changes_nothing_in_the_copy() {
    let trio = Trio::followed().await;
    let (server, epoch) = (&trio.nodes[1].shared.server, trio.metasrv.route(trio.region).unwrap().1);
    let range = trio.nodes[0].shared.server.region(trio.region).unwrap().range.clone();
    trio.write(1, "a", 1).await;
    assert_eq!(
        server.follow(trio.region, Epoch(9), Some(&range)).await,
        Ok(FollowOutcome::OtherEpoch(epoch))
    );
    let (_, copy) = server.copies.find(b"a").unwrap();
    assert_eq!(
        [epoch, Epoch(9)].map(|epoch| copy.view(epoch, b"a", |state| state.get("a"))),
        [Some(1), None]
    );
}

#[tokio::test(start_paused = true)]
async fn changes_are_logged_only_while_a_copy_needs_them() {
    let trio = Trio::start().await;
    trio.write(1, "a", 3).await;
    assert_eq!(trio.stores[0].logged_changes(), 0);
    trio.metasrv.add_follower(trio.region, 2).await.unwrap();
    trio.metasrv.advance(200 * SECOND).await;
    trio.write(1, "a", 3).await;
    assert_eq!(
        (trio.stores[0].logged_changes(), trio.read(2, "a").await, trio.loads()),
        (3, Ok(6), [1, 1, 0])
    );

    // The tailing expires while the follower is cut off.
    trio.stores[1].link().is_down = true;
    trio.metasrv.advance(100 * SECOND).await;
    trio.write(1, "a", 3).await;
    assert_eq!(trio.stores[0].logged_changes(), 0);
    trio.stores[1].link().is_down = false;
    assert_eq!((trio.read(2, "a").await, trio.loads()), (Ok(9), [1, 2, 0]));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_is_ready_when_its_follower_is_warm() {
    let mut trio = Trio::followed().await;
    trio.nodes.truncate(1);
    trio.stores[1].link().load_time = 20 * SECOND;
    let node = join(&trio.metasrv, 2, &trio.stores[1]).await;
    assert!(!node.warmed_up(15 * SECOND).await && !node.is_warmed_up());
    assert!(node.warmed_up(15 * SECOND).await && node.is_warmed_up() && node.follows("a"));
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "Shard::CODEC has encoded and decoded it")]
async fn a_test_node_finds_a_codec_that_loses_data() {
    #[derive(PartialEq, Debug)]
    struct Lossy(Counters);

    impl crate::shard::Shard for Lossy {
        const KEYSPACE: &'static str = "counters";
        type Store = Memory;
        type Change = u64;
        const CODEC: Codec<u64> = Codec::new(|_| Ok(Vec::new()), |_| Ok(0));

        async fn load(tx: &super::memory::Tx, keys: &crate::KeyRange) -> Result<Lossy> {
            Counters::load(tx, keys).await.map(Lossy)
        }

        fn apply(&mut self, count: u64) {
            self.0.apply(("a".to_owned(), count));
        }
    }

    let metasrv = TestMetasrv::start();
    let node = metasrv.node::<Lossy>(1, Memory::with_log()).await.unwrap();
    metasrv.create_keyspace("counters", &[]).await.unwrap();
    let _ = node.write("a", async |turn| Ok((Some(7), turn.tx.set(turn.place, 7)))).await;
}
