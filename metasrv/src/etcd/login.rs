//! Who this process is to an etcd that wants to know: a user, and the token that etcd gives for the password in a file.
//!
//! All connections show one token, because a password costs etcd as much as thousands of reads. etcd forgets a token after some
//! minutes, when it restarts, and when a password or a role changes. Whoever is refused for that gets another one, with one request for
//! all who wait for it; the file is read again each time.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use etcd_client::{Channel, Client, Error};
use metasrv_core::time::{BootTime, Clock as _};
use tonic::Status;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::codegen::{BoxFuture, Context, Poll, Service, StdError};
use tower::util::BoxCloneSyncService;

use super::error::{is_no_auth, wants_token};
use crate::clock::SystemClock;
use crate::config::EtcdLogin;

/// etcd needs a tenth of a second for a password, longer on a loaded machine. Nobody gets a token meanwhile.
const TIMEOUT: Duration = Duration::from_secs(2);

/// After a refusal etcd is not asked again for so long: everybody who needs a token hears the same.
const PAUSE: Duration = Duration::from_millis(500);

/// See the module.
pub struct Login {
    settings: EtcdLogin,
    shown: RwLock<Shown>,
    /// Held by who asks for a token. The last refusal, and when it came.
    asking: tokio::sync::Mutex<Option<(BootTime, Status)>>,
}

/// What requests show.
#[derive(Clone, Default)]
struct Shown {
    /// None: no etcd was asked yet, or it does not want to know.
    token: Option<HeaderValue>,
    /// How many there were.
    number: u64,
}

impl Login {
    /// As these settings say.
    pub fn new(settings: EtcdLogin) -> Login {
        Login { settings, shown: RwLock::default(), asking: tokio::sync::Mutex::default() }
    }

    /// The same user with a token of its own.
    pub(super) fn separate(&self) -> Login {
        Login::new(self.settings.clone())
    }

    fn shown(&self) -> Shown {
        self.shown.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The number of the token that requests show from now on; the first one is asked for.
    async fn begun(self: &Arc<Login>, client: &Client) -> Result<u64, Error> {
        match self.shown().number {
            0 => self.renew(0, client).await,
            number => Ok(number),
        }
    }

    /// Gets another token than this one, unless somebody has done so; returns its number. Goes on where the request that needs it is
    /// given up: etcd may need longer for a password than that may take.
    async fn renew(self: &Arc<Login>, refused: u64, client: &Client) -> Result<u64, Error> {
        let (login, client) = (Arc::clone(self), client.clone());
        let asking = tokio::spawn(async move {
            let mut last = login.asking.lock().await;
            let number = login.shown().number;
            if number != refused {
                return Ok(number);
            }
            let recent = |(at, _): &&(BootTime, Status)| SystemClock.now().since(*at) < PAUSE;
            if let Some((_, status)) = last.as_ref().filter(recent) {
                return Err(status.clone());
            }
            let token = login.ask(&client).await.inspect_err(|status| {
                *last = Some((SystemClock.now(), status.clone()));
            })?;
            let number = number.saturating_add(1);
            *login.shown.write().unwrap_or_else(PoisonError::into_inner) = Shown { token, number };
            tracing::debug!(user = login.settings.user, number, "another token of etcd");
            Ok(number)
        });
        match asking.await {
            Ok(renewed) => renewed.map_err(Error::GRpcStatus),
            Err(error) => Err(Error::Internal(error.to_string())),
        }
    }

    async fn ask(&self, client: &Client) -> Result<Option<HeaderValue>, Status> {
        let password = self.settings.password().map_err(|why| {
            Status::unauthenticated(format!("no password for etcd's user {:?}: {why}", self.settings.user))
        })?;
        let mut auth = client.auth_client();
        let asking = auth.authenticate(self.settings.user.clone(), password);
        match tokio::time::timeout(TIMEOUT, asking).await {
            Ok(Ok(answer)) => {
                let mut token = HeaderValue::from_str(answer.token())
                    .map_err(|_| Status::internal("etcd's token is no text"))?;
                token.set_sensitive(true);
                Ok(Some(token))
            }
            // Nobody is asked for a password there. When that changes, a request is refused.
            Ok(Err(Error::GRpcStatus(status))) if is_no_auth(&status) => Ok(None),
            Ok(Err(Error::GRpcStatus(status))) => Err(status),
            Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
            Err(_) => Err(Status::unavailable(format!("no token within {TIMEOUT:?}"))),
        }
    }
}

/// The same channel, on which each request carries the token of `login`.
pub(super) fn below(login: Option<&Arc<Login>>, channel: Channel) -> Channel {
    match login {
        Some(login) => {
            Channel::Custom(BoxCloneSyncService::new(Showing { channel, login: Arc::clone(login) }))
        }
        None => channel,
    }
}

/// Makes a call, with a token if etcd wants one. A call that is refused for its token had no effect, and is repeated with a new token.
pub(super) async fn ask<T, F>(
    login: Option<&Arc<Login>>,
    client: Client,
    call: impl Fn(Client) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let Some(login) = login else { return call(client).await };
    let shown = login.begun(&client).await?;
    match call(client.clone()).await {
        Err(error) if wants_token(&error) => {
            login.renew(shown, &client).await?;
            call(client).await
        }
        answered => answered,
    }
}

#[derive(Clone)]
struct Showing {
    channel: Channel,
    login: Arc<Login>,
}

impl Service<Request<tonic::body::Body>> for Showing {
    type Response = Response<tonic::body::Body>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<tonic::body::Body>) -> Self::Future {
        // etcd 3.4 gives no token to who shows one that is void.
        let asks_for_one = request.uri().path().ends_with("/Authenticate");
        if let Some(token) = self.login.shown().token.filter(|_| !asks_for_one) {
            request.headers_mut().insert("token", token);
        }
        Box::pin(self.channel.call(request))
    }
}
