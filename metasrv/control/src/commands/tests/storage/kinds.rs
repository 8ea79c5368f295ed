//! Checks when a storage starts to fence, and when it returns to leases.

use metasrv_leader::NotAdmitted;
use metasrv_proto::admin::{CandidateRecord, FencingRecord, FencingRequest};
use metasrv_store::schema::record::encode;

use super::*;

impl World {
    async fn fences(&self) -> bool {
        let summary = self.leader.control().send(FencingRequest::default()).await.unwrap().summary.unwrap();
        summary.storages.iter().any(|it| it.id == "s" && it.fences)
    }

    /// Asks for the admission of a further datanode of storage `s` that does not fence.
    async fn admit_unfenced(&self, raises_epochs: bool) -> Result<(), NotAdmitted> {
        let abilities = Abilities { fences: raises_epochs, ..Abilities::default() };
        let handshake = Handshake { storage: "s", abilities, ..Handshake::default() };
        self.leader.registrar().admit_kind(&node(9), process(9), handshake).await
    }

    async fn exit(&self, id: u64) {
        self.leader
            .registrar()
            .confirm_exit(&node(id), self.process(id).nonce, "a test")
            .await
            .unwrap()
            .unwrap();
        self.leader.reports().on_disconnect(&node(id));
    }

    async fn release(&self) -> Result<(), ControlError> {
        let request = FencingRequest { release_storage: "s".to_owned(), ..FencingRequest::default() };
        self.leader.control().send(request).await.map(drop)
    }
}

#[tokio::test(start_paused = true)]
async fn a_storage_fences_only_while_all_its_datanodes_do() {
    let mut world = World::with_fencers(&["s", "s", "other"], 1, [2, 3]).await;
    world.change_leader().await;
    world.advance(2, [2, 3]).await;
    assert!(!world.fences().await, "datanode 1 may still have a lease");
    assert!(!grant(&world.leader, &node(2), world.process(2), world.routed(2)).unwrap().until_refused);
    assert!(grant(&world.leader, &node(3), world.process(3), world.routed(3)).unwrap().until_refused);
    world.advance(15, [2, 3]).await;
    assert!(world.fences().await && world.owner(1) == 2);
    assert!(world.event_kinds().await.contains(&"fencing_on".to_owned()));
    world.change_leader().await;
    assert!(world.fences().await, "the kind is stored");
}

#[tokio::test(start_paused = true)]
async fn a_storage_returns_to_leases_once_each_process_has_ended() {
    for raises_epochs in [false, true] {
        let mut world = World::with_fencers(&["s", "s"], 1, [1, 2]).await;
        for id in [1, 2] {
            assert_eq!(
                world.admit_unfenced(raises_epochs).await,
                Err(NotAdmitted::StorageFences("s".to_owned()))
            );
            world.exit(id).await;
            world.change_leader().await;
        }
        assert_eq!(world.admit_unfenced(raises_epochs).await, Ok(()));
        world.change_leader().await;
        assert!(!world.fences().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_that_was_replaced_without_proof_needs_an_operator() {
    let mut world = World::with_fencers(&["s"], 1, [1]).await;
    world.restart(1, "s").await;
    world.advance(1, [1]).await;
    assert_refused(world.release().await, "is connected");
    world.exit(1).await;
    world.change_leader().await;
    assert!(world.admit_unfenced(false).await.is_err());
    world.release().await.unwrap();
    assert_eq!(world.admit_unfenced(false).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_restore_of_a_record_that_says_leases_admits_no_other_kind() {
    let mut world = World::with_fencers(&["s"], 1, [1]).await;
    let changes = vec![metasrv_store::store::Change::Delete { key: keys().storage("s") }];
    world.store.commit(metasrv_store::store::Txn { compares: vec![], changes }).await.unwrap();
    world.change_leader().await;
    assert!(!world.fences().await);
    world.leader.leases().hold_for(Duration::ZERO);
    world.advance(1, []).await;
    assert!(world.admit_unfenced(false).await.is_err());
    world.release().await.unwrap();
    world.advance(2, []).await;
    assert_eq!(world.admit_unfenced(false).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn an_operator_vouches_once_for_all_later_leaders() {
    let mut world = World::with_fencers(&["s"], 1, [1]).await;
    world.change_leader().await;
    world.release().await.unwrap();
    world.change_leader().await;
    world.leader.leases().hold_for(Duration::ZERO);
    world.advance(2, []).await;
    assert_eq!(world.admit_unfenced(false).await, Ok(()));
}

/// No process returns, so nothing shows whether the store was rolled back to a time at which the storage used leases.
#[tokio::test(start_paused = true)]
async fn a_storage_fences_if_a_process_that_fences_misses_a_failed_roll_call() {
    for has_exited in [false, true] {
        let mut world = World::with_fencers(&["s", "s"], 1, [2]).await;
        if has_exited {
            world.exit(2).await;
        }
        IS_COLD.set(true);
        world.change_leader().await;
        IS_COLD.set(false);
        let hold = world.leader.leadership().hold().remaining(world.clock.now()).as_secs();
        world.advance(hold - 3, []).await;
        assert!(!world.fences().await, "a slow datanode must not shut out the others");
        world.advance(3, []).await;
        assert_eq!(world.fences().await, !has_exited);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_stored_while_release_0_1_4_may_lead() {
    for switch in [None, Some(false), Some(true)] {
        let mut world = World::new(0, 0).await;
        let older = format!("{}/abc", keys().election());
        world.store.put(older.clone(), encode(&CandidateRecord::default())).await;
        if let Some(ends) = switch {
            world
                .store
                .put(keys().fencing(), encode(&FencingRecord { ends, ..FencingRecord::default() }))
                .await;
        }
        world.change_leader().await;
        world.storages.insert(1, "s");
        world.fencers.push(1);
        world.connect(1);
        world.advance(2, [1]).await;
        let format = async || world.store.get(&keys().fencing()).await.unwrap().map(|it| it.value[0]);
        assert_eq!((world.fences().await, format().await), (switch.is_some(), switch.map(|_| 1)));

        world
            .store
            .put(older, encode(&CandidateRecord { knows_storage_kinds: true, ..Default::default() }))
            .await;
        world.advance(2, [1]).await;
        assert_eq!((world.fences().await, format().await), (true, Some(4)));
        assert_eq!(
            world.admit_unfenced(true).await.is_ok(),
            switch.is_some(),
            "the switch has admitted that kind"
        );
    }
}
