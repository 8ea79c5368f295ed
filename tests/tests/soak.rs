//! Long versions of other system tests. They run in the deep suite `tools`.

use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_a_minute_fails_calls_in_time_and_ends_by_itself() {
    crate::object_storage::survives_an_outage(Duration::from_secs(60)).await;
}
