//! Authenticates to etcd with a user name and a password file, and manages the auth token.
//!
//! All connections share one token, because checking a password costs etcd as much as thousands of reads.
//! etcd invalidates a token after some minutes, on restart, and when a password or role changes. A request
//! that fails for this reason triggers a renewal, which all waiting requests share. Each renewal reads the
//! password file again.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Channel, Client, Error};
use metasrv_base::clock::SystemClock;
use metasrv_base::config::EtcdLogin;
use metasrv_core::time::{BootTime, Clock as _};
use parking_lot::RwLock;
use tonic::Status;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::codegen::{BoxFuture, Context, Poll, Service, StdError};
use tower::util::BoxCloneSyncService;

use super::error::{is_no_auth, needs_new_token};

/// Timeout of an authentication request. etcd needs about 100 ms to check a password, and longer under load.
/// Other requests that need a token wait meanwhile.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which a failed authentication is cached. Callers that need a token meanwhile get the same error,
/// without a request to etcd.
const FAILURE_CACHE_TTL: Duration = Duration::from_millis(500);

/// The etcd credentials of this process, and the auth token that its requests share.
pub struct Login {
    settings: EtcdLogin,
    current: RwLock<CurrentToken>,
    /// The time and status of the last failed authentication. Locked while a token is being requested.
    last_failure: tokio::sync::Mutex<Option<(BootTime, Status)>>,
}

/// The auth token that is attached to etcd requests.
#[derive(Clone, Default)]
struct CurrentToken {
    /// `None` before the first authentication, or if etcd has authentication disabled.
    token: Option<HeaderValue>,
    /// Number of completed token renewals, which identifies this token.
    generation: u64,
}

impl Login {
    /// Creates a login without a token. The first request fetches one.
    pub fn new(settings: EtcdLogin) -> Login {
        Login { settings, current: RwLock::default(), last_failure: tokio::sync::Mutex::default() }
    }

    /// Returns a login for the same user that keeps a separate token.
    pub(super) fn separate(&self) -> Login {
        Login::new(self.settings.clone())
    }

    fn current(&self) -> CurrentToken {
        self.current.read().clone()
    }

    /// Returns the generation of the current token, and fetches the first token if necessary.
    async fn ensure_token(self: &Arc<Login>, client: &Client) -> Result<u64, Error> {
        match self.current().generation {
            0 => self.renew(0, client).await,
            number => Ok(number),
        }
    }

    /// Replaces the token of generation `refused`, unless another caller already has. Returns the new
    /// generation.
    ///
    /// The renewal runs in its own task, because etcd may take longer to check the password than the calling
    /// request can wait.
    async fn renew(self: &Arc<Login>, refused: u64, client: &Client) -> Result<u64, Error> {
        let (login, client) = (Arc::clone(self), client.clone());
        let asking = tokio::spawn(async move {
            let mut last = login.last_failure.lock().await;
            let number = login.current().generation;
            if number != refused {
                return Ok(number);
            }
            let recent = |(at, _): &&(BootTime, Status)| SystemClock.now().since(*at) < FAILURE_CACHE_TTL;
            if let Some((_, status)) = last.as_ref().filter(recent) {
                return Err(status.clone());
            }
            let token = login.authenticate(&client).await.inspect_err(|status| {
                *last = Some((SystemClock.now(), status.clone()));
            })?;
            let number = number.saturating_add(1);
            *login.current.write() = CurrentToken { token, generation: number };
            tracing::debug!(user = login.settings.user, number, "obtained a new auth token from etcd");
            Ok(number)
        });
        match asking.await {
            Ok(renewed) => renewed.map_err(Error::GRpcStatus),
            Err(error) => Err(Error::Internal(error.to_string())),
        }
    }

    async fn authenticate(&self, client: &Client) -> Result<Option<HeaderValue>, Status> {
        let password = self.settings.password().map_err(|why| {
            Status::unauthenticated(format!(
                "cannot read the password of etcd user {:?}: {why}",
                self.settings.user
            ))
        })?;
        let mut auth = client.auth_client();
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
            Err(_) => Err(Status::unavailable(format!("etcd returned no auth token within {TIMEOUT:?}"))),
        }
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
/// effect, and is retried once with a new token.
pub(super) async fn call_with_auth<T, F>(
    login: Option<&Arc<Login>>,
    client: Client,
    call: impl Fn(Client) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let Some(login) = login else { return call(client).await };
    let shown = login.ensure_token(&client).await?;
    match call(client.clone()).await {
        Err(error) if needs_new_token(&error) => {
            login.renew(shown, &client).await?;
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
        if let Some(token) = self.login.current().token.filter(|_| !asks_for_one) {
            request.headers_mut().insert("token", token);
        }
        Box::pin(self.channel.call(request))
    }
}
