//! Tests of a region that is offered more writes than it can commit.

use std::cell::Cell;

use tokio::time::sleep;

use super::*;

const WRITE_TIME: Duration = Duration::from_millis(40);

#[tokio::test(start_paused = true)]
async fn an_overloaded_region_commits_at_its_capacity_and_refuses_the_rest_early() {
    let World { metasrv: _metasrv, nodes, stores, .. } = World::start().await;
    let mut writes = Vec::new();
    for _ in 0..2_500 {
        writes.push(spawn_increment(&nodes[0], "a", WRITE_TIME));
        sleep(WRITE_TIME / 5).await;
    }
    assert!(stores[0].row("a") >= 490, "{} of 500 possible writes", stores[0].row("a"));
    assert_eq!(increment(&nodes[0], "z").await, Ok(1), "another region is not affected");

    let sent = Cell::new(0);
    let send = async |_| {
        sent.set(sent.get() + 1);
        Ok(increment(&nodes[0], "a").await?)
    };
    writes.extend([(); 50].map(|()| spawn_increment(&nodes[0], "a", WRITE_TIME)));
    sleep(MILLISECOND).await;
    let refused = nodes[1].forward_idempotent("a", send).await.unwrap_err();
    assert_eq!((sent.get(), refused.code()), (1, tonic::Code::FailedPrecondition), "{refused}");
    for write in writes {
        let written = write.await.unwrap();
        assert!(written.as_ref().err().is_none_or(Error::is_overloaded), "{written:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_has_waited_gets_its_full_time() {
    let World { metasrv: _metasrv, nodes, .. } = World::start().await;
    let writes = [(); 2].map(|()| spawn_increment(&nodes[0], "a", 2_500 * MILLISECOND));
    for (count, write) in (1..).zip(writes) {
        assert_eq!(write.await.unwrap(), Ok(count));
    }
}

#[tokio::test(start_paused = true)]
async fn one_stalled_write_does_not_make_a_burst_look_like_overload() {
    let World { metasrv: _metasrv, nodes, .. } = World::start().await;
    increment_slowly(&nodes[0], "a", 2 * SECOND).await.unwrap();
    for write in [(); 200].map(|()| spawn_increment(&nodes[0], "a", MILLISECOND)) {
        write.await.unwrap().unwrap();
    }
}
