//! Tests that the text of the store's errors reaches no caller.

use tonic::Status;

use super::*;

const SECRET: &str = "pin 1234 at db.internal:5432";

fn errors() -> [Error; 4] {
    [Error::Retry, Error::Rejected, Error::Failed, Error::Unknown].map(|kind| kind(SECRET.to_owned()))
}

#[track_caller]
fn assert_concealed(result: Result<u64>) -> Error {
    let error = result.unwrap_err();
    assert!(!format!("{error:?} {:?}", Status::from(error.clone())).contains(SECRET), "{error:?}");
    error
}

/// Fails each step of a request with each kind of error.
#[tokio::test(start_paused = true)]
async fn an_error_of_the_store_keeps_its_kind_and_loses_its_text() {
    for error in errors() {
        let World { nodes, stores, metasrv: _metasrv, .. } = World::start().await;
        let (node, kind) = (&nodes[0], std::mem::discriminant(&error));
        if !matches!(error, Error::Rejected(_)) {
            let in_work = node.write("a", async |_| Err(error.clone())).await;
            assert_eq!(std::mem::discriminant(&assert_concealed(in_work)), kind);
        }
        let in_commit = node.write("a", async |_| {
            stores[0].link().failure = Some(error.clone());
            Ok((None, 0))
        });
        assert_eq!(std::mem::discriminant(&assert_concealed(in_commit.await)), kind);
        // After an unknown outcome, these wait for a reload, which fails too.
        assert_concealed(increment(node, "a").await);
        assert_concealed(increment(node, "z").await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_and_a_reload_lose_the_text_of_the_store() {
    let World { nodes, stores, metasrv, .. } =
        World::start_on(Memory::with_check().fencing(true), NodeOptions::default()).await;
    metasrv.advance(2 * SECOND).await;
    let write = nodes[0].write("a", async |_| {
        stores[0].link().failure = Some(Error::Unknown(SECRET.to_owned()));
        Ok((None, 0))
    });
    assert_concealed(write.await);
    stores[0].link().failure = Some(Error::Retry(SECRET.to_owned()));
    for key in ["a", "z"] {
        assert_concealed(count(&nodes[0], key).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_has_the_text_of_a_rejection_and_never_that_of_a_failure() {
    let World { nodes, metasrv: _metasrv, .. } = World::start().await;
    let rejected = nodes[0].write::<()>("a", async |_| Err(Error::rejected("insufficient funds"))).await;
    assert_eq!(Status::from(rejected.unwrap_err()).message(), "insufficient funds");
    assert!(!Status::from(Error::failed(SECRET)).message().contains(SECRET));
    #[cfg(feature = "http")]
    {
        let response = axum::response::IntoResponse::into_response(Error::failed(SECRET));
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!(body, "the request failed; the service's log has the cause\n");
    }
}
