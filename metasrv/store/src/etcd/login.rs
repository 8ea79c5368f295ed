//! Authenticates to etcd with a user name and a password file, and manages the auth token.
//!
//! All connections share one token, because checking a password costs etcd as much as thousands of reads.
//! etcd invalidates a token after some minutes, on restart, and when a password or role changes. A request
//! that fails for this reason triggers a renewal, which all waiting requests share. Each renewal reads the
//! password file again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::{AuthClient, Channel, Client, Error};
use metasrv_base::clock::SystemClock;
use metasrv_base::config::EtcdLogin;
use metasrv_core::time::{BootTime, Clock as _};
use tokio::sync::watch;
use tonic::Status;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::codegen::{BoxFuture, Context, Poll, Service, StdError};
use tower::util::BoxCloneSyncService;

use super::error::{is_no_auth, needs_new_token};

/// The reason in the error of a request that timed out while it waited for a token.
pub const LOGIN_PENDING: &str = "the login has not finished";

/// Timeout of an authentication request. etcd needs about 100 ms to check a password, and many seconds if it is starved.
/// A repeated request would only add to its work. HTTP/2 pings detect a dead connection sooner.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which a pending authentication no longer holds back one at another endpoint, because its member may hang.
const HEDGE_DELAY: Duration = Duration::from_secs(2);

/// Time for which a failed authentication is cached. Callers that need a token meanwhile get the same error,
/// without a request to etcd.
const FAILURE_CACHE_TTL: Duration = Duration::from_millis(500);

/// The etcd credentials of this process, and the auth token that its requests share.
pub struct Login {
    settings: EtcdLogin,
    state: watch::Sender<State>,
}

/// The auth token that is attached to etcd requests, and the attempts to replace it.
#[derive(Default)]
struct State {
    /// `None` before the first authentication, or if etcd has authentication disabled.
    token: Option<HeaderValue>,
    /// Number of completed token renewals, which identifies this token.
    generation: u64,
    /// Start of each authentication in progress, by endpoint index.
    pending: BTreeMap<usize, BootTime>,
    /// The time and status of the last failed authentication.
    failure: Option<(BootTime, Status)>,
}

impl State {
    fn replace_token(&mut self, token: Option<HeaderValue>) {
        *self = State { token, generation: self.generation.saturating_add(1), ..State::default() };
    }

    /// Returns the result of renewing the token of generation `refused`, if it is known.
    fn outcome(&self, refused: u64, now: BootTime) -> Option<Result<u64, Status>> {
        if self.generation != refused {
            return Some(Ok(self.generation));
        }
        let (_, status) = self.failure.as_ref().filter(|(at, _)| now.since(*at) < FAILURE_CACHE_TTL)?;
        Some(Err(status.clone()))
    }

    /// Registers an authentication at `endpoint`. Returns false if the caller must wait for one in progress.
    fn begin(&mut self, endpoint: usize, now: BootTime) -> bool {
        let is_due =
            self.pending.iter().all(|(at, began)| *at != endpoint && now.since(*began) >= HEDGE_DELAY);
        if is_due {
            self.pending.insert(endpoint, now);
        }
        is_due
    }
}

impl Login {
    /// Creates a login without a token. The first request fetches one.
    pub fn new(settings: EtcdLogin) -> Login {
        Login { settings, state: watch::Sender::default() }
    }

    /// Returns a login for the same user that keeps a separate token.
    pub(super) fn separate(&self) -> Login {
        Login::new(self.settings.clone())
    }

    /// Takes the first token from another login to the same etcd cluster, which saves an authentication.
    pub(super) fn adopt(&self, other: &Login) {
        let token = other.state.borrow().token.clone();
        self.state.send_modify(|state| {
            if state.generation == 0 && token.is_some() {
                state.replace_token(token);
            }
        });
    }

    /// Waits until no authentication is in progress.
    pub(super) async fn settled(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.state.subscribe().wait_for(|state| state.pending.is_empty()).await;
    }

    /// Replaces the token of generation `refused`, unless another caller already has. Returns the new
    /// generation.
    async fn renew(self: &Arc<Login>, refused: u64, endpoint: usize, client: &Client) -> Result<u64, Error> {
        let mut changes = self.state.subscribe();
        loop {
            let (now, mut outcome) = (SystemClock.now(), None);
            let has_begun = self.state.send_if_modified(|state| {
                outcome = state.outcome(refused, now);
                outcome.is_none() && state.begin(endpoint, now)
            });
            if let Some(outcome) = outcome {
                return outcome.map_err(Error::GRpcStatus);
            }
            if has_begun {
                // etcd may take longer to check the password than the calling request can wait.
                tokio::spawn(Arc::clone(self).fetch_token(refused, endpoint, client.auth_client()));
            }
            let _ = tokio::time::timeout(HEDGE_DELAY, changes.changed()).await;
        }
    }

    async fn fetch_token(self: Arc<Login>, refused: u64, endpoint: usize, auth: AuthClient) {
        let result = self.authenticate(auth).await;
        tracing::debug!(
            user = self.settings.user,
            endpoint,
            is_ok = result.is_ok(),
            "a login to etcd has ended"
        );
        self.state.send_modify(|state| match result {
            _ if state.generation != refused => {}
            Ok(token) => state.replace_token(token),
            Err(status) => {
                state.pending.remove(&endpoint);
                state.failure = Some((SystemClock.now(), status));
            }
        });
    }

    async fn authenticate(&self, mut auth: AuthClient) -> Result<Option<HeaderValue>, Status> {
        let password = self.settings.password().map_err(|why| {
            Status::unauthenticated(format!(
                "cannot read the password of etcd user {:?}: {why}",
                self.settings.user
            ))
        })?;
        let asking = auth.authenticate(self.settings.user.clone(), password);
        match tokio::time::timeout(TIMEOUT, asking).await {
            Ok(Ok(answer)) => {
                let mut token = HeaderValue::from_str(answer.token())
                    .map_err(|_| Status::internal("etcd returned an invalid auth token"))?;
                token.set_sensitive(true);
                Ok(Some(token))
            }
            // Authentication is disabled. If it is enabled later, a rejected request triggers a renewal.
            Ok(Err(Error::GRpcStatus(status))) if is_no_auth(&status) => Ok(None),
            Ok(Err(Error::GRpcStatus(status))) => Err(status),
            Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
            Err(_) => Err(Status::unavailable(format!("{LOGIN_PENDING} within {TIMEOUT:?}"))),
        }
    }
}

/// Returns the reason for a request that timed out after `limit`.
pub(super) fn timeout_reason(login: Option<&Arc<Login>>, limit: Duration) -> String {
    match login {
        Some(login) if !login.state.borrow().pending.is_empty() => LOGIN_PENDING.to_owned(),
        _ => format!("no response within {limit:?}"),
    }
}

/// Wraps `channel` so that each request carries the auth token of `login`.
pub(super) fn with_auth_token(login: Option<&Arc<Login>>, channel: Channel) -> Channel {
    match login {
        Some(login) => {
            Channel::Custom(BoxCloneSyncService::new(TokenService { channel, login: Arc::clone(login) }))
        }
        None => channel,
    }
}

/// Runs `call`, authenticating first if etcd requires it. A call that is rejected for its token had no
/// effect, and is retried once with a new token. `client` is connected to the endpoint with the index `endpoint`.
pub(super) async fn call_with_auth<T, F>(
    login: Option<&Arc<Login>>,
    endpoint: usize,
    client: Client,
    call: impl Fn(Client) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let Some(login) = login else { return call(client).await };
    // Generation 0 has no token, so this authenticates only before the first request.
    let shown = login.renew(0, endpoint, &client).await?;
    match call(client.clone()).await {
        Err(error) if needs_new_token(&error) => {
            login.renew(shown, endpoint, &client).await?;
            call(client).await
        }
        answered => answered,
    }
}

#[derive(Clone)]
struct TokenService {
    channel: Channel,
    login: Arc<Login>,
}

impl Service<Request<tonic::body::Body>> for TokenService {
    type Response = Response<tonic::body::Body>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<tonic::body::Body>) -> Self::Future {
        // etcd 3.4 rejects an authentication request that carries an invalid token.
        let asks_for_one = request.uri().path().ends_with("/Authenticate");
        if let Some(token) = self.login.state.borrow().token.clone().filter(|_| !asks_for_one) {
            request.headers_mut().insert("token", token);
        }
        Box::pin(self.channel.call(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_login_is_not_repeated_and_delays_another_endpoint_briefly() {
        let (mut state, start) = (State::default(), BootTime::ZERO);
        assert!(state.begin(0, start));
        assert!(!state.begin(1, start + HEDGE_DELAY / 2));
        assert!(state.begin(1, start + HEDGE_DELAY));
        assert!(!state.begin(0, start + TIMEOUT) && !state.begin(1, start + TIMEOUT));
        assert!(state.outcome(0, start + TIMEOUT).is_none());
        state.replace_token(None);
        assert!(matches!(state.outcome(0, start + TIMEOUT), Some(Ok(1))));
        assert!(state.begin(0, start + TIMEOUT));
    }
}
