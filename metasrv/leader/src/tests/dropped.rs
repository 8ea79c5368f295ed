//! Tests that a keyspace gets no lease while a holder of a dropped one with its name may have one.

use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Epoch};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{InstructionReply, KeyRange, KeyspaceRecord, RegionOutcome};
use metasrv_proto::meta::MailboxMessage;
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_store::schema::event::{DataOutcome, RouteChange};
use metasrv_store::schema::region::{Region, RouteAttributes};
use tokio::time::sleep;

use super::*;
use crate::channels::LeaderRequest;
use crate::mailbox::{HeartbeatMailbox, PushedResponse};

/// The datanode of the dropped keyspace.
const OLD: u64 = 2;
/// The datanode of the new keyspace.
const NEW: u64 = 1;

/// A time in which the leader finishes its work, and no lease expires.
const MOMENT: Duration = Duration::from_millis(200);

struct Site {
    store: Arc<MemoryStore>,
    leader: Arc<Leader>,
    mailbox: Arc<HeartbeatMailbox>,
    /// The instructions for the datanode [`OLD`].
    stream: flume::Receiver<PushedResponse>,
    _tasks: JoinSet<()>,
}

impl Site {
    /// Begins a term in which both datanodes are connected, and have answered the roll call.
    async fn lead(store: Arc<MemoryStore>) -> Site {
        let candidate = candidate(&store);
        let now = candidate.clock.now();
        let prepared = win(&store, candidate).await.unwrap_or_else(|error| panic!("{error}"));
        let StartedLeader { leader, mut tasks, mailbox, mut requests, .. } = prepared.lead(now);
        // The test stands in for the control loop.
        leader.recovery().status().rollback.is_record_read = true;
        tasks.spawn(async move {
            while let Some(request) = requests.recv().await {
                if let LeaderRequest::ListScheduling(reply) = request {
                    answer(reply, Ok(Default::default()));
                }
            }
        });
        let (sender, stream) = flume::bounded(1_000);
        let _ = mailbox.pushers().register(node(OLD), process(7), sender);
        let _ = mailbox.pushers().register(node(NEW), process(7), flume::bounded(1).0);
        for id in [OLD, NEW] {
            let abilities = Abilities { supports_ranges: true, ..Abilities::default() };
            let handshake = Handshake { abilities, storage: "shared", ..Handshake::default() };
            let status = leader.registrar().identify(&node(id), process(7), "h:1", handshake, TIMEOUT).await;
            assert_eq!(status, ProcessStatus::Current);
            grant(&leader, &node(id), process(7), Vec::new());
            leader.reports().on_heartbeat(&node(id), Some(process(7)), "h:1", None, leader.clock().now(), 1);
        }
        while leader.leadership().hold().is_open(leader.clock().now()) {
            sleep(MOMENT).await;
        }
        Site { store, leader, mailbox, stream, _tasks: tasks }
    }

    /// Returns a site whose keyspace `sched` has the regions 1 and 2, with leases on the datanode [`OLD`].
    async fn with_holder() -> Site {
        let site = Site::lead(Arc::default()).await;
        site.recover("sched", 77, OLD, 1..3).await;
        site.leader.routes().reserve_region_ids(10, 0).await.unwrap();
        assert!(site.has_lease("sched"), "a new installation waits for nothing");
        sleep(MOMENT).await;
        site
    }

    async fn change_leader(self) -> Site {
        self.leader.end();
        Site::lead(self.store).await
    }

    /// Adds a keyspace of one or two regions, as a recovery does.
    async fn recover(&self, name: &str, keyspace_id: u64, on: u64, regions: std::ops::Range<u64>) {
        let whole = KeyRange { keyspace_id, ..KeyRange::default() };
        let edit = |region: u64| {
            let bound = |is_inner: bool| if is_inner { b"m".to_vec() } else { Vec::new() };
            let (start, end) = (bound(region > regions.start), bound(region + 1 < regions.end));
            let about = RouteAttributes::new("", name).with_range(&KeyRange { start, end, ..whole.clone() });
            let route = Some(Region::new(Epoch(3), 0, 0, about));
            RouteEdit { node: node(on), region: RegionId(region), revision: 0, route }
        };
        let edits: Vec<RouteEdit> = regions.clone().map(edit).collect();
        self.leader.keyspaces().recover_keyspace(name, &whole, &edits, Vec::new()).await.unwrap();
    }

    async fn create(&self, name: &str) {
        let (name, cluster, reason) = (name.to_owned(), ClusterId(0), String::new());
        let new = NewKeyspace { name, hashed: Some(1), bounds: Vec::new(), cluster, settings: None, reason };
        self.leader.keyspaces().create_keyspace(self.mailbox.pushers(), new).await.unwrap();
    }

    async fn drop(&self, name: &str) {
        self.leader.keyspaces().drop_keyspace(name, "").await.unwrap();
    }

    fn regions(&self, name: &str) -> Vec<(NodeKey, Reported)> {
        let mut found = Vec::new();
        for entry in self.leader.nodes().iter() {
            let own = entry.regions.iter().filter(|(_, it)| it.group().is_some_and(|it| **it == *name));
            found.extend(
                own.map(|(region, it)| (*entry.key(), Reported { region: *region, epoch: it.epoch })),
            );
        }
        found
    }

    /// Requests a lease for each region of the keyspace, and returns whether one is granted.
    fn has_lease(&self, name: &str) -> bool {
        let renewed = self.regions(name).into_iter().map(|(node, region)| {
            grant(&self.leader, &node, process(7), vec![region]).map_or(0, |it| it.renewed.len())
        });
        renewed.sum::<usize>() > 0
    }

    /// Returns the time of the keyspace's first lease.
    async fn first_lease(&self, name: &str) -> BootTime {
        for _ in 0..6_000 {
            if self.has_lease(name) {
                return self.leader.clock().now();
            }
            sleep(Duration::from_millis(10)).await;
        }
        panic!("keyspace {name} got no lease");
    }

    /// Replies to the pending instructions of the datanode [`OLD`], with an error for the `busy` region. Returns the
    /// regions and epochs that it was told to downgrade.
    async fn reply(&self, busy: Option<u64>) -> Vec<(u64, u64)> {
        let mut downgraded = Vec::new();
        for _ in 0..10 {
            for message in self.stream.drain().filter_map(|it| it.mailbox_message) {
                let Some(Payload::Instruction(instruction)) = message.payload else { continue };
                let targets = match instruction.action {
                    Some(Action::CloseRegions(it)) => it.regions,
                    Some(Action::DowngradeRegions(it)) => {
                        downgraded.extend(it.regions.iter().map(|it| (it.region_id, it.epoch)));
                        it.regions
                    }
                    _ => continue,
                };
                let outcomes = targets.iter().map(|it| {
                    let error = if busy == Some(it.region_id) { "still stopping" } else { "" }.to_owned();
                    RegionOutcome { region_id: it.region_id, error, ..RegionOutcome::default() }
                });
                let payload =
                    Some(Payload::InstructionReply(InstructionReply { outcomes: outcomes.collect() }));
                self.mailbox.deliver_reply(
                    &node(OLD),
                    MailboxMessage { id: message.id, payload, ..Default::default() },
                );
            }
            sleep(MOMENT / 10).await;
        }
        downgraded
    }

    fn old_leases_expired_at(&self) -> BootTime {
        self.leader.leadership().old_leases_expired_at()
    }
}

#[tokio::test(start_paused = true)]
async fn a_confirmed_stop_of_all_regions_ends_the_hold() {
    let site = Site::with_holder().await;
    site.drop("sched").await;
    site.create("sched").await;
    site.create("other").await;
    assert!(site.has_lease("other"), "another name waits");
    site.reply(Some(2)).await;
    assert!(!site.has_lease("sched"));
    assert_eq!(site.leader.keyspaces().drop_wait("sched", 0, site.leader.clock().now()).nodes, [node(OLD)]);
    assert_eq!(site.reply(None).await, [(1, 0), (2, 0)]);
    assert!(site.has_lease("sched"));
    assert_eq!(site.regions("sched")[0].1.epoch, Epoch(1));
}

#[tokio::test(start_paused = true)]
async fn the_source_of_an_unfinished_merge_must_stop_too() {
    let site = Site::with_holder().await;
    let [left, right] = [1, 2].map(|id| {
        site.leader.keyspaces().find_range_region("sched", |region, _| region.0 == id).unwrap().unwrap()
    });
    site.leader.routes().merge_regions(&left, &right, "").await.unwrap();
    site.drop("sched").await;
    site.create("sched").await;
    site.reply(Some(2)).await;
    assert!(!site.has_lease("sched"));
    site.reply(None).await;
    assert!(site.has_lease("sched"));
}

/// The keyspace in between never had a lease, so its own holder confirms nothing about the first one.
#[tokio::test(start_paused = true)]
async fn a_silent_holder_costs_its_lease_through_repeated_drops_and_gets_outranked() {
    let site = Site::with_holder().await;
    assert!(site.has_lease("sched"));
    let expiry = site.leader.clock().now() + site.leader.leadership().lease_lengths().grant_wait();
    for _ in 0..2 {
        site.drop("sched").await;
        site.create("sched").await;
    }
    assert!((expiry..expiry + MOMENT).contains(&site.first_lease("sched").await));
    assert_eq!(site.regions("sched")[0].1.epoch, Epoch(4));
}

#[tokio::test(start_paused = true)]
async fn a_lengthened_lease_is_waited_for() {
    let site = Site::with_holder().await;
    let (lengths, long) = (site.leader.leadership().lease_lengths(), Duration::from_secs(20));
    lengths.want(long, long, site.leader.clock().as_ref());
    sleep(MOMENT).await;
    assert!(site.has_lease("sched") && lengths.granted() == long);
    let granted_at = site.leader.clock().now();
    lengths.want(long / 4, long / 4, site.leader.clock().as_ref());
    site.drop("sched").await;
    site.create("sched").await;
    assert!(site.first_lease("sched").await > granted_at + long);
}

#[tokio::test(start_paused = true)]
async fn a_new_process_does_not_speak_for_the_holder() {
    let site = Site::with_holder().await;
    site.drop("sched").await;
    let _ = site.mailbox.pushers().register(node(OLD), process(8), flume::bounded(1).0);
    assert_eq!(identify(&site.leader, OLD, 8).await, ProcessStatus::Current);
    site.recover("sched", 78, NEW, 5..6).await;
    site.leader.nodes().get_mut(&node(OLD)).unwrap().process.record_exit(process(8), 1);
    sleep(MOMENT).await;
    assert!(!site.has_lease("sched"));
}

#[tokio::test(start_paused = true)]
async fn an_exit_ends_the_hold_of_a_keyspace_that_is_recovered_under_another_name() {
    let site = Site::with_holder().await;
    site.drop("sched").await;
    site.recover("renamed", 77, NEW, 1..3).await;
    sleep(MOMENT).await;
    assert!(!site.has_lease("renamed"));
    site.leader.nodes().get_mut(&node(OLD)).unwrap().process.record_exit(process(7), 1);
    sleep(MOMENT).await;
    assert!(site.has_lease("renamed"));
}

#[tokio::test(start_paused = true)]
async fn a_hold_follows_a_move_and_leaves_the_withholding_of_a_migration() {
    let site = Site::with_holder().await;
    site.drop("sched").await;
    site.recover("sched", 78, OLD, 5..6).await;
    let (region, from, to, data) = (RegionId(5), node(OLD), node(NEW), DataOutcome::Kept);
    let change = RouteChange { region, from, from_epoch: Epoch(3), to, epoch: Epoch(4), data, pins: false };
    site.leader.routes().change_routes(&[change], Vec::new(), Vec::new()).await.unwrap();
    site.leader.leases().resume(&to, region);
    assert!(!site.has_lease("sched"));
    site.leader.leases().withhold(&to, region);
    site.reply(None).await;
    assert!(!site.has_lease("sched"));
    site.leader.leases().resume(&to, region);
    assert!(site.has_lease("sched"));
}

/// The leader changes twice: before the drop, between drop and creation, or after the creation.
#[tokio::test(start_paused = true)]
async fn later_leaders_wait_for_the_leases_of_earlier_terms() {
    for steps in ["LLDC", "DLLC", "DCLL", "LDLC", "DLCL"] {
        let mut site = Site::with_holder().await;
        for step in steps.chars() {
            match step {
                'L' => site = site.change_leader().await,
                'D' => site.drop("sched").await,
                _ => site.create("sched").await,
            }
            sleep(MOMENT).await;
        }
        let expiry = site.old_leases_expired_at();
        assert!(site.leader.clock().now() < expiry, "{steps}");
        assert!((expiry..expiry + MOMENT).contains(&site.first_lease("sched").await), "{steps}");
        let record: KeyspaceRecord = stored(&site.store, keys().keyspace("sched")).await;
        assert!(!record.is_held && site.change_leader().await.has_lease("sched"), "{steps}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_holds_nothing_after_a_complete_drop() {
    let site = Site::with_holder().await;
    site.drop("sched").await;
    site.reply(None).await;
    let site = site.change_leader().await;
    site.create("sched").await;
    assert!(site.has_lease("sched") && site.leader.clock().now() < site.old_leases_expired_at());
}

/// An older version's term record does not tell whether that leader has dropped a keyspace.
#[tokio::test(start_paused = true)]
async fn the_successor_of_an_older_version_holds_only_new_keyspaces() {
    let site = Site::with_holder().await;
    site.leader.end();
    let key = keys().term_record(Term(1));
    let older = TermRecord { drops_are_complete: false, ..stored(&site.store, key.clone()).await };
    write(&site.store, Change::Put { key, value: encode(&older) }).await;
    let site = site.change_leader().await;
    site.create("other").await;
    assert!(site.has_lease("sched"));
    assert!(site.first_lease("other").await >= site.old_leases_expired_at());
}
