//! Stops two openers, or a taker, before each of their requests.

use super::*;

/// The lower opener stops after `low` requests. The higher one stops after `high`, the lower one resumes, and then the higher one.
/// Returns whether each of them was stopped.
async fn race(low: usize, high: usize) -> (bool, bool) {
    let world = World::new();
    let [old, a, b, last] =
        [world.process().await, world.process().await, world.process().await, world.process().await];
    old.open(1, 1, "", "").await;
    old.put(1, 1, "old", "1").await;
    let (gate_a, gate_b) = (a.stop_after(low), b.stop_after(high));
    let lower = a.start_open(request(1, 2, range("", ""))).await;
    let higher = b.start_open(request(1, 3, range("", ""))).await;
    let held = (gate_a.has_held(), gate_b.has_held());
    gate_a.open().await;
    let is_acknowledged = lower.await.unwrap().is_ok() && a.try_put(1, 2, "lower", "2").await.is_ok();
    gate_b.open().await;
    higher.await.unwrap().unwrap();
    let schedule = format!("schedule {low}, {high}");
    let engine = b.regions.node.region(RegionId(1)).unwrap().engine().unwrap();
    b.try_put(1, 3, "higher", "3")
        .await
        .unwrap_or_else(|error| panic!("{schedule}: the rightful writer was displaced: {error}"));
    assert!(engine.is_open(), "{schedule}: the rightful writer had to reopen");
    assert!(
        a.try_put(1, 2, "late", "2").await.is_err() && old.try_put(1, 1, "late", "1").await.is_err(),
        "{schedule}"
    );
    let seen = b.content(1).await;
    last.open(1, 4, "", "").await;
    assert_eq!(last.content(1).await, seen, "{schedule}");
    assert!(
        seen.contains_key("old") && seen.contains_key("higher") && !seen.contains_key("late"),
        "{schedule}"
    );
    assert_eq!(seen.contains_key("lower"), is_acknowledged, "{schedule}");
    held
}

#[tokio::test(start_paused = true)]
async fn a_late_opener_never_displaces_the_rightful_writer() {
    let mut schedules = 0;
    for low in 0.. {
        let mut was_lower_held = false;
        for high in 0.. {
            let held = race(low, high).await;
            (was_lower_held, schedules) = (held.0, schedules + 1);
            if !held.1 {
                break;
            }
        }
        if !was_lower_held {
            break;
        }
    }
    assert!(schedules > 500, "{schedules}");
}

/// A taker stops before each request. Its successor finishes the take-over and writes. The first one then resumes, and must change nothing.
#[tokio::test(start_paused = true)]
async fn a_late_taker_changes_nothing() {
    for (taker, source, own_start) in [(2, 1, "m"), (1, 2, "")] {
        for passing in 0.. {
            let world = World::new();
            let [old, a, b, last] =
                [world.process().await, world.process().await, world.process().await, world.process().await];
            let is_merge = taker == 1;
            old.open(1, 1, "", if is_merge { "m" } else { "" }).await;
            old.put(1, 1, "ada", "1").await;
            if is_merge {
                old.open(2, 1, "m", "").await;
            }
            old.put(source, 1, "uma", "1").await;
            old.put(source, 1, "zoe", "1").await;
            let open = |epoch| {
                request(taker, epoch, range(own_start, "")).with_take_over(part(source, 2, range("m", "")))
            };
            let gate = a.stop_after(passing);
            let late = a.start_open(open(2)).await;
            b.try_open(&open(3)).await.unwrap();
            b.put(taker, 3, "uma", "2").await;
            gate.open().await;
            let _ = late.await.unwrap();
            assert!(
                a.try_put(taker, 2, "uma", "late").await.is_err()
                    && old.try_put(source, 1, "uma", "late").await.is_err()
            );
            b.put(taker, 3, "zed", "2").await;
            last.try_open(&open(4)).await.unwrap();
            let mut expected = pairs([("uma", "2"), ("zed", "2"), ("zoe", "1")]);
            expected.extend(pairs([("ada", "1")]).into_iter().filter(|_| is_merge));
            assert_eq!(last.content(taker).await, expected, "stopped after {passing} requests");
            if !gate.has_held() {
                assert!(passing > 30, "{passing}");
                break;
            }
        }
    }
}
