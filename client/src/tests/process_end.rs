//! Tests that `certify_end` and `leave` are retried until the leader accepts them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use metasrv_fakes::replica::{FakeMetasrv, within};
use metasrv_proto::admin::certify_end_request::How;
use metasrv_proto::admin::supervisor_server::{Supervisor, SupervisorServer};
use metasrv_proto::admin::{CertifyEndRequest, CertifyEndResponse, LeaveRequest, LeaveResponse};
use tonic::{Code, Request, Response, Status};

use super::client;
use crate::ClientError;

const LONG: Duration = Duration::from_secs(20);

/// A fake `Supervisor` service that rejects the first `refusals` exit reports with `code`, and accepts later
/// ones.
struct FakeSupervisor {
    refusals: usize,
    code: Code,
    leader: Option<String>,
    term: u64,
    calls: Arc<AtomicUsize>,
}

#[tonic::async_trait]
impl Supervisor for FakeSupervisor {
    async fn certify_end(
        &self,
        request: Request<CertifyEndRequest>,
    ) -> Result<Response<CertifyEndResponse>, Status> {
        assert_eq!(request.into_inner(), certificate());
        if self.calls.fetch_add(1, Ordering::SeqCst) < self.refusals {
            let mut status = Status::new(self.code, "said by the fake");
            if let Some(leader) = &self.leader {
                status.metadata_mut().insert("metasrv-leader", leader.parse().expect("printable"));
            }
            return Err(status);
        }
        Ok(Response::new(CertifyEndResponse { term: self.term, newer_is_known: false }))
    }

    async fn leave(&self, _: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        Err(Status::new(self.code, "said by the fake"))
    }
}

fn certificate() -> CertifyEndRequest {
    CertifyEndRequest {
        node_id: 7,
        incarnation_nonce: 42,
        how: Some(How::Signal(9)),
        ..CertifyEndRequest::default()
    }
}

async fn replica(
    refusals: usize,
    code: Code,
    leader: Option<String>,
    term: u64,
) -> (FakeMetasrv, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let clerk = FakeSupervisor { refusals, code, leader, term, calls: Arc::clone(&calls) };
    let fake = FakeMetasrv::start_with(|routes| {
        routes.add_service(SupervisorServer::new(clerk));
    })
    .await;
    (fake, calls)
}

/// Checks that an exit report is retried after each kind of transient error.
#[tokio::test]
async fn a_certificate_is_told_until_it_is_taken() {
    for code in [Code::Unavailable, Code::Internal, Code::DeadlineExceeded, Code::FailedPrecondition] {
        let (fake, calls) = replica(2, code, None, 1).await;
        let taken = within("it is taken", client([&fake.addr[..]]).certify_end(&certificate(), LONG)).await;
        assert_eq!(taken.expect("in the end").term, 1);
        assert_eq!(calls.load(Ordering::SeqCst), 3, "{code:?}");
    }
}

/// Checks that an exit report follows a standby's redirect to the leader.
#[tokio::test]
async fn a_certificate_goes_to_the_leader_that_is_named() {
    let (leader, taken) = replica(0, Code::Ok, None, 2).await;
    let (follower, refused) =
        replica(usize::MAX, Code::FailedPrecondition, Some(leader.addr.clone()), 0).await;
    follower.set_leader(Some((&follower.addr, 1)));
    let client = client([&follower.addr[..]]);
    let response = within("it is taken", client.certify_end(&certificate(), LONG)).await;
    assert_eq!(response.expect("by the leader").term, 2);
    assert_eq!((refused.load(Ordering::SeqCst), taken.load(Ordering::SeqCst)), (1, 1));
}

/// Checks that permanent rejections are not retried, and that a deposed leader's confirmation is ignored
/// until the deadline passes.
#[tokio::test]
async fn what_no_attempt_would_change_is_not_repeated() {
    for code in [Code::InvalidArgument, Code::PermissionDenied, Code::Unimplemented] {
        let (fake, calls) = replica(usize::MAX, code, None, 1).await;
        let refused =
            within("it is refused", client([&fake.addr[..]]).certify_end(&certificate(), LONG)).await;
        assert!(
            matches!(refused, Err(ClientError::InvalidArgument(_) | ClientError::Refused(_))),
            "{refused:?}"
        );
        assert_eq!(calls.load(Ordering::SeqCst), 1, "{code:?}");
    }
    let (past, calls) = replica(0, Code::Ok, None, 0).await;
    let limit = Duration::from_secs(3);
    let late = within("it gives up", client([&past.addr[..]]).certify_end(&certificate(), limit)).await;
    assert!(matches!(late, Err(ClientError::TimedOut { .. })), "{late:?}");
    assert!(calls.load(Ordering::SeqCst) > 1);
}

/// Checks that every replica receives the `Leave` request while there is no leader.
#[tokio::test]
async fn a_leave_goes_to_every_replica_once_if_there_is_no_leader() {
    let (one, one_calls) = replica(0, Code::FailedPrecondition, None, 0).await;
    let (other, other_calls) = replica(0, Code::FailedPrecondition, None, 0).await;
    one.set_leader(None);
    other.set_leader(None);
    let (client, request) = (client([&one.addr[..], &other.addr]), LeaveRequest::default());
    let calls = || [&one_calls, &other_calls].map(|calls| calls.load(Ordering::SeqCst));
    tokio::select! {
        result = client.leave(&request, LONG) => panic!("no leader took it: {result:?}"),
        () = metasrv_fakes::replica::eventually("both replicas got it", || calls() == [1, 1]) => {}
    }
}
