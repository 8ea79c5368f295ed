//! Tests of which replies make forwarding retry a request.

use std::cell::Cell;

use tonic::{Code, Status};

use super::*;
use crate::Route;
use crate::shard::{KeyRange, KeyspaceKind, Shard};

/// Returns the result of forwarding a request whose first attempt fails with `first`, and the number of
/// attempts.
async fn attempts(node: &Node<Counters>, is_idempotent: bool, first: Status) -> (Result<(), Code>, u32) {
    let count = Cell::new(0);
    let send = async |_| if count.replace(count.get() + 1) == 0 { Err(first.clone()) } else { Ok(()) };
    let result =
        if is_idempotent { node.forward_idempotent("a", send).await } else { node.forward("a", send).await };
    (result.map_err(|status| status.code()), count.get())
}

#[tokio::test(start_paused = true)]
async fn a_business_error_is_never_repeated() {
    let World { nodes, metasrv: _metasrv, .. } = World::start().await;
    let own =
        [Code::FailedPrecondition, Code::Unavailable, Code::Unknown].map(|code| Status::new(code, "no"));
    for status in own.into_iter().chain([Error::rejected("no").into(), Error::failed("bug").into()]) {
        assert_eq!(attempts(&nodes[1], true, status.clone()).await, (Err(status.code()), 1));
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_idempotent_request_is_repeated_after_an_unknown_outcome() {
    let World { nodes, metasrv: _metasrv, .. } = World::start().await;
    let reset = Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::ConnectionReset)));
    for unknown in [Error::Unknown("lost".to_owned()).into(), reset] {
        assert_eq!(attempts(&nodes[1], false, Status::clone(&unknown)).await, (Err(Code::Unknown), 1));
        assert_eq!(attempts(&nodes[1], true, unknown).await, (Ok(()), 2));
    }
    let refused = Status::from_error(Box::new(tonic::ConnectError("refused".into())));
    for not_done in [Error::Retry("moving".to_owned()).into(), refused] {
        assert_eq!(attempts(&nodes[1], false, not_done).await, (Ok(()), 2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_has_committed_is_not_repeated() {
    let World { metasrv, nodes, regions, stores } = World::start().await;
    metasrv.move_region(regions[1], 2).await.unwrap();
    let handler = async || {
        increment(&nodes[0], "a").await?;
        Ok(count(&nodes[0], "z").await?)
    };
    let status = nodes[1].forward("a", |_| nodes[0].handle(handler())).await.unwrap_err();
    assert_eq!((status.code(), stores[0].row("a")), (Code::Unknown, 1), "{status}");
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_has_forwarded_a_write_is_not_repeated() {
    let World { metasrv, nodes, regions, stores } = World::start().await;
    metasrv.move_region(regions[1], 2).await.unwrap();
    let handler = async || {
        // A task of its own stands for the other node.
        nodes[0]
            .forward("z", async |_| Ok(spawn_increment(&nodes[1], "z", Duration::ZERO).await.unwrap()?))
            .await?;
        Err::<(), Status>(Error::Retry("moving".to_owned()).into())
    };
    let status = nodes[1].forward("a", |_| nodes[0].handle(handler())).await.unwrap_err();
    assert_eq!((status.code(), stores[0].row("z")), (Code::Unknown, 1), "{status}");

    let not_sent = nodes[0].forward("z", async |_| Err::<(), Status>(Error::Retry("down".to_owned()).into()));
    assert_eq!(nodes[0].handle(not_sent).await.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_under_overload_does_not_hide_an_unknown_attempt() {
    let World { nodes, metasrv: _metasrv, .. } = World::start().await;
    let mut replies = [Error::Unknown("lost".to_owned()), Error::overloaded("busy")].into_iter();
    let send = |_| std::future::ready(Err::<(), Status>(replies.next().unwrap().into()));
    assert_eq!(nodes[1].forward_idempotent("a", send).await.unwrap_err().code(), Code::Unknown);
}

#[tokio::test(start_paused = true)]
async fn a_request_to_a_paused_node_goes_to_its_successor() {
    let World { metasrv, nodes, .. } = World::start().await;
    metasrv.disconnect(1);
    let send = async |route: Route| match route.node_id {
        1 => std::future::pending().await,
        _ => Ok(increment(&nodes[1], "a").await?),
    };
    assert_eq!(nodes[1].forward_idempotent("a", send).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_missing_keyspace_is_named_with_its_cure() {
    let metasrv = TestMetasrv::start();
    let node = metasrv.node::<Counters>(1, Memory::default()).await.unwrap();
    let status = node.forward("a", async |_| Ok(())).await.unwrap_err();
    assert!(status.message().contains("metactl keyspace create counters"), "{status}");
}

#[tokio::test(start_paused = true)]
async fn a_declared_kind_is_advised_and_the_other_is_not_opened() {
    #[derive(PartialEq, Debug)]
    struct Ranged;

    impl Shard for Ranged {
        const KEYSPACE: &'static str = "ranged";
        const KIND: Option<KeyspaceKind> = Some(KeyspaceKind::Range);
        type Store = Memory;
        type Change = ();

        async fn load(_: &memory::Tx, _: &KeyRange) -> Result<Ranged> {
            Ok(Ranged)
        }

        fn apply(&mut self, (): ()) {}
    }

    let metasrv = TestMetasrv::start();
    let node = metasrv.node::<Ranged>(1, Memory::default()).await.unwrap();
    let status = node.forward("a", async |_| Ok(())).await.unwrap_err();
    assert!(status.message().ends_with("`metactl keyspace create ranged --range --wait`"), "{status}");
    assert!(metasrv.create_hash_keyspace("ranged", 1).await.is_err());
    assert!(node.read("a", |_| ()).await.is_err());
}
