//! The state of one `metactl` run: the client, the output format, deadlines and polling.
//!
//! The whole command has one deadline, and each call has its own within it, so that a hung leader does not
//! use up a long wait. Ctrl-C ends a read-only command at once. A command that changes the cluster first
//! prints which work continues without it.
//!
//! | command | whole command | one change | one poll while waiting |
//! | --- | --- | --- | --- |
//! | with `--timeout D` | D | the rest of D | the rest of D, at most 15 s |
//! | without `--timeout` | 15 s | the remaining time | the remaining time |
//! | long-running, without `--timeout` | one day | 15 s | 15 s |

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::{select_all, select_ok};
use metasrv_client::{
    AdminClient, BackOff, ClientError, KeyspacesClient, MetaClient, MetaClientConfig, OperationsClient,
    TraceSource,
};
use metasrv_proto::meta::Role;
use metasrv_tls::dial::dialed;
use metasrv_tls::{ClientTls, TlsFiles};
use tokio::net::TcpStream;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, timeout};

use crate::cli::{Format, GlobalArgs, TlsFlags};
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;

/// Delay between polls while waiting. Short enough to feel immediate, and long enough not to load the leader.
const POLL_BACKOFF: BackOff = BackOff { first: Duration::from_millis(50), most: Duration::from_millis(500) };

/// Time limit for a command without `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

/// Time limit for a long-running command, such as `node drain --wait`, without `--timeout`.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Time limit for a call that lists whole storages, without `--timeout`.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The client, output format and deadline of a running command.
pub struct Session {
    /// The client that discovers the replicas and the leader.
    pub client: MetaClient,
    /// The format of the data on stdout.
    pub format: Format,
    /// The value of `--timeout`, if given.
    timeout_flag: Option<Duration>,
    limit: Duration,
    deadline: Instant,
}

/// The result of polling once for a condition.
pub enum PollResult<T> {
    /// The condition holds.
    Ready(T),
    /// The condition does not hold yet. The text describes the progress.
    Pending(String),
}

/// The outcome of waiting for a condition.
pub enum WaitOutcome<T> {
    /// The condition was met.
    Done(T),
    /// The deadline passed. The text describes the last progress.
    TimedOut(String),
    /// The user pressed Ctrl-C. The text describes the last progress.
    Interrupted(String),
}

/// Builds the client's TLS configuration from the global flags.
fn tls(global: &GlobalArgs) -> Result<Option<ClientTls>, Failure> {
    let TlsFlags { tls_ca, tls_certificate, tls_key } = &global.tls;
    let files =
        TlsFiles::from_paths(tls_ca.clone(), tls_certificate.clone(), tls_key.clone()).map_err(|_| {
            Failure::new(Exit::Usage, "--tls-ca, --tls-certificate and --tls-key must be set together")
        })?;
    let made = files.map(ClientTls::new).transpose();
    made.map_err(|error| Failure::new(Exit::Usage, format!("cannot use the TLS files: {error}")))
}

impl Session {
    /// Creates a session from the global flags, without connecting yet.
    pub fn start(global: &GlobalArgs) -> Result<Session, Failure> {
        let mut config = MetaClientConfig::new(&global.metasrv, Role::Frontend, 0);
        let timeouts = &mut config.timeouts;
        let limit = global.timeout.unwrap_or(DEFAULT_TIMEOUT);
        timeouts.admin = limit;
        timeouts.ask = timeouts.ask.min(limit);
        timeouts.connect = timeouts.connect.min(limit);
        (config.tls, config.pin) = (tls(global)?, global.pin()?);
        // A calling program can pass its trace context in `TRACEPARENT`: see docs/operate/monitoring.md.
        let trace = std::env::var("TRACEPARENT").ok().and_then(|text| text.parse().ok());
        config.trace = TraceSource::from_fn(move || trace).with_actor(&user_at_host());
        let client = MetaClient::try_new(config).map_err(ClientError::from)?;
        let deadline = Instant::now() + limit;
        Ok(Session { client, format: global.output, timeout_flag: global.timeout, limit, deadline })
    }

    /// Waits for the lookup of one replica's name, which may take longer than a connection is allowed to. The
    /// lookups of the others start too. A failed lookup is left to the command to report.
    pub async fn resolve_replicas(&self) {
        let lookups =
            self.client.peers().iter().map(|addr| Box::pin(metasrv_tls::resolve::address(dialed(addr))));
        let _ = timeout(self.limit / 2, select_ok(lookups)).await;
    }

    /// With `--timeout`, waits until a replica accepts a connection, because a new pod's network may need a
    /// few seconds. Leaves time for one attempt of the command, which then reports the error.
    pub async fn wait_for_replica(&self) {
        let connect = self.client.config().timeouts.connect;
        let Some(max_wait) = self.timeout_flag.and_then(|told| told.checked_sub(connect * 2)) else { return };
        let accepts = |addr| {
            Box::pin(async move {
                let mut waits = POLL_BACKOFF.start();
                while !matches!(timeout(connect, TcpStream::connect(dialed(addr))).await, Ok(Ok(_))) {
                    waits.wait().await;
                }
            })
        };
        let _ =
            timeout(max_wait, select_all(self.client.peers().iter().map(String::as_str).map(accepts))).await;
    }

    /// Returns a copy of the session that waits up to `limit` for each replica, but not beyond half of the time left.
    pub fn with_replica_timeout(&self, limit: Duration) -> Result<Session, ClientError> {
        let mut config = self.client.config().clone();
        config.timeouts.ask = config.timeouts.ask.max(limit.min(self.time_left() / 2));
        Ok(Session { client: MetaClient::try_new(config)?, ..*self })
    }

    /// Returns a copy of the session whose deadline starts now, for commands that poll repeatedly.
    pub fn with_new_deadline(&self) -> Session {
        let deadline = Instant::now() + self.limit;
        Session {
            client: self.client.clone(),
            format: self.format,
            timeout_flag: self.timeout_flag,
            limit: self.limit,
            deadline,
        }
    }

    /// Returns the session with another output format.
    pub fn with_format(self, format: Format) -> Session {
        Session { format, ..self }
    }

    /// Extends the deadline to a day for long-running work, unless `--timeout` was given.
    pub fn with_long_timeout(self) -> Session {
        match self.timeout_flag {
            Some(_) => self,
            None => Session { limit: LONG_TIMEOUT, deadline: Instant::now() + LONG_TIMEOUT, ..self },
        }
    }

    /// Returns an admin client whose calls may use the remaining time.
    pub fn admin(&self) -> AdminClient {
        self.client.admin().with_deadline(self.time_left())
    }

    /// Returns an admin client with half of the remaining time. If no leader responds, the other half is left
    /// for querying standbys.
    pub fn admin_with_half_time(&self) -> AdminClient {
        self.client.admin().with_deadline(self.time_left() / 2)
    }

    /// Returns an operations client whose calls may use the remaining time.
    pub fn operations(&self) -> OperationsClient {
        self.client.operations().with_deadline(self.time_left())
    }

    /// Returns a keyspace client whose calls may use the remaining time.
    pub fn keyspaces(&self) -> KeyspacesClient {
        self.client.keyspaces().with_deadline(self.time_left())
    }

    /// Returns an operations client with half of the remaining time, which leaves time for a fallback.
    pub fn operations_with_half_time(&self) -> OperationsClient {
        self.client.operations().with_deadline(self.time_left() / 2)
    }

    /// Returns an operations client for one poll, limited to 15 s so that a hung call leaves time for further
    /// polls.
    pub fn operations_for_poll(&self) -> OperationsClient {
        self.client.operations().with_deadline(self.time_left().min(DEFAULT_TIMEOUT))
    }

    /// Returns an operations client for optional information, limited to the timeout for querying one
    /// replica.
    pub fn operations_with_short_timeout(&self) -> OperationsClient {
        self.client.operations().with_deadline(self.time_left().min(self.client.config().timeouts.ask))
    }

    /// Returns an operations client for a call that lists whole storages. Without `--timeout`, it may take minutes.
    pub fn operations_for_listing(&self) -> OperationsClient {
        self.client.operations().with_deadline(self.timeout_flag.unwrap_or(LISTING_TIMEOUT))
    }

    /// Returns the time available for one call.
    pub fn time_left(&self) -> Duration {
        let left = self.deadline.saturating_duration_since(Instant::now());
        left.min(self.timeout_flag.unwrap_or(DEFAULT_TIMEOUT))
    }

    /// Returns the command's total time limit, formatted for messages.
    pub fn limit(&self) -> impl std::fmt::Display {
        metasrv_settings::value::format_duration(self.limit)
    }

    /// Runs a request that changes the cluster. On Ctrl-C or a lost response, fails with `advice`, because
    /// the request may have taken effect.
    pub async fn run_change<T>(
        &self,
        change: impl Future<Output = Result<T, ClientError>>,
        advice: &str,
    ) -> Result<T, Failure> {
        let mut interrupt = interrupts()?;
        tokio::select! {
            biased;
            _ = interrupt.recv() => Err(Failure::new(
                Exit::Failed,
                "interrupted before the response arrived; the request may still take effect",
            )
            .with_advice(advice)),
            result = change => result.map_err(|error| {
                let lost = matches!(error, ClientError::Unknown { .. });
                let failure = Failure::from(error);
                if lost { failure.with_advice(advice) } else { failure }
            }),
        }
    }

    /// Polls until the condition holds, the deadline passes, or the user presses Ctrl-C. Prints the progress
    /// whenever it changes. Retryable errors, such as a leader change, do not end the wait.
    pub async fn wait<T>(
        &self,
        mut poll: impl AsyncFnMut() -> Result<PollResult<T>, ClientError>,
    ) -> Result<WaitOutcome<T>, Failure> {
        // From here on, Ctrl-C no longer kills the process, even between two polls.
        let mut interrupt = interrupts()?;
        let progress = RefCell::new(String::new());
        let polling = async {
            let mut waits = POLL_BACKOFF.start();
            loop {
                let so_far = match poll().await {
                    Ok(PollResult::Ready(found)) => return Ok(found),
                    Ok(PollResult::Pending(so_far)) => so_far,
                    Err(error) if error.is_retryable() => error.to_string(),
                    Err(error) => return Err(Failure::from(error)),
                };
                if !without_times(&progress.borrow()).eq(without_times(&so_far)) {
                    print_stderr(&format!("waiting: {so_far}"));
                }
                *progress.borrow_mut() = so_far;
                waits.wait().await;
            }
        };
        tokio::select! {
            biased;
            _ = interrupt.recv() => Ok(WaitOutcome::Interrupted(progress.take())),
            () = tokio::time::sleep_until(self.deadline) => Ok(WaitOutcome::TimedOut(progress.take())),
            found = polling => found.map(WaitOutcome::Done),
        }
    }
}

/// Returns the words of `text` except decimal numbers, so that a growing elapsed time does not count as
/// progress.
fn without_times(text: &str) -> impl Iterator<Item = &str> {
    text.split(' ').filter(|word| !word.contains('.') || word.parse::<f64>().is_err())
}

/// Returns `user@host` for the current process. The name is not authenticated.
pub fn user_at_host() -> String {
    let named =
        ["USER", "LOGNAME"].iter().filter_map(|name| std::env::var(name).ok()).find(|user| !user.is_empty());
    let user = named.unwrap_or_else(|| match rustix::process::getuid().as_raw() {
        0 => "root".to_owned(),
        uid => format!("uid{uid}"),
    });
    format!("{user}@{}", rustix::system::uname().nodename().to_string_lossy())
}

fn interrupts() -> Result<Signal, Failure> {
    signal(SignalKind::interrupt())
        .map_err(|error| Failure::new(Exit::Failed, format!("cannot install the Ctrl-C handler: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(timeout: Duration) -> Session {
        let metasrv = vec!["127.0.0.1:1".to_owned()];
        let started = Session::start(&GlobalArgs {
            metasrv,
            output: Format::Table,
            timeout: Some(timeout),
            installation: None,
            bundle: None,
            tls: TlsFlags::default(),
        });
        started.unwrap_or_else(|failure| panic!("{failure}"))
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_survives_what_passes_and_ends_with_what_does_not() {
        let session = session(Duration::from_secs(60));
        let mut looks = 0;
        let waited = session
            .wait(async || {
                looks += 1;
                match looks {
                    1 => Err(ClientError::NoLeader { why: "election".to_owned() }),
                    2 => Ok(PollResult::Pending("half".to_owned())),
                    _ => Ok(PollResult::Ready(looks)),
                }
            })
            .await;
        assert!(matches!(waited, Ok(WaitOutcome::Done(3))));
        let refused = session.wait::<()>(async || Err(ClientError::Refused("never".to_owned()))).await;
        assert_eq!(refused.err().map(|failure| failure.exit), Some(Exit::Refused));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_ends_at_the_deadline_and_says_how_far_it_was() {
        let session = session(Duration::from_secs(3));
        let started = Instant::now();
        let waited = session.wait::<()>(async || Ok(PollResult::Pending("1 of 2".to_owned()))).await;
        assert!(matches!(waited, Ok(WaitOutcome::TimedOut(so_far)) if so_far == "1 of 2"));
        assert_eq!(started.elapsed(), Duration::from_secs(3));
    }

    #[tokio::test]
    async fn whoever_loses_the_answer_to_a_change_is_told_where_to_look() {
        let session = session(Duration::from_secs(3));
        let said = async |error| {
            let change = async { Err::<(), _>(error) };
            session.run_change(change, "Look there.").await.expect_err("it failed").to_string()
        };
        let lost = ClientError::Unknown { what: "drop a region", why: "a:1 died".to_owned() };
        assert!(said(lost).await.ends_with("Look there."));
        assert_eq!(said(ClientError::Refused("no".to_owned())).await, "error: no");
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_leaves_each_call_its_usual_time() {
        let untold = || {
            Session::start(&GlobalArgs {
                tls: TlsFlags::default(),
                metasrv: vec!["127.0.0.1:1".to_owned()],
                output: Format::Table,
                timeout: None,
                installation: None,
                bundle: None,
            })
        };
        let patient = untold().ok().map(Session::with_long_timeout).expect("a session");
        assert_eq!(patient.deadline, Instant::now() + LONG_TIMEOUT);
        assert_eq!(patient.time_left(), DEFAULT_TIMEOUT);
        let told = session(Duration::from_secs(60)).with_long_timeout();
        assert_eq!(told.time_left(), Duration::from_secs(60), "--timeout is the last word");
        tokio::time::advance(Duration::from_secs(50)).await;
        assert_eq!(told.time_left(), Duration::from_secs(10));
        assert_eq!(told.with_new_deadline().time_left(), Duration::from_secs(60));
    }

    #[test]
    fn addresses_that_are_none_are_a_usage_error_and_all_named() {
        let metasrv = vec!["nonsense".to_owned(), "a:1".to_owned(), "b".to_owned()];
        let global = GlobalArgs {
            metasrv,
            output: Format::Table,
            timeout: None,
            installation: None,
            bundle: None,
            tls: TlsFlags::default(),
        };
        let failure = Session::start(&global).err().expect("two are none");
        assert_eq!(failure.exit, Exit::Usage);
        let said = failure.to_string();
        assert!(said.contains("nonsense") && said.contains("\"b\"") && said.contains("--metasrv"), "{said}");
    }
}
