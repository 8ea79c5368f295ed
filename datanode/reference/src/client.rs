//! The command-line client: `datanode put`, `get`, `delete` and `scan`. A [`Router`] sends each request to
//! the datanode that owns the key.

mod connection;

use std::cell::Cell;
use std::io::{ErrorKind, Read as _, Write as _};
use std::time::Duration;

use clap::Args;
use metasrv_client::{CallError, ConnectionFault, KeyRange, Route, Router, Served, root_cause};
use metasrv_core::automatic_id;
use metasrv_core::id::NodeId;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{DeleteRequest, GetRequest, KeyValuePair, PutRequest, ScanRequest, ScanResponse};
use metasrv_proto::key_text::{format_hex, format_key};
use metasrv_settings::escape::escape_except;
use metasrv_settings::shell::quote;
use metasrv_settings::value;
use metasrv_tls::{DeferredClose, Dialer};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::exit::{CommandFailure, EXIT_NOT_FOUND, EXIT_USAGE};
use super::flags::ClientFlags;
use super::service::MAX_VALUE_BYTES;

pub(crate) use connection::Connection;

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let range = Duration::from_millis(1)..=Duration::from_secs(24 * 3_600);
    Some(value::duration(text)?)
        .filter(|timeout| range.contains(timeout))
        .ok_or_else(|| "must be from 1ms to 24h".to_owned())
}

#[derive(Args)]
struct KeyspaceFlags {
    /// Name of the keyspace
    #[arg(long, short, value_name = "NAME")]
    keyspace: String,
    /// Treat keys as literal text, even if they start with 0x
    #[arg(long)]
    text: bool,
    /// Time limit of each request, including its retries
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_timeout)]
    timeout: Duration,
    /// Connect to datanodes without TLS, even if metasrv requires it
    #[arg(long)]
    plain_datanodes: bool,
    #[command(flatten)]
    flags: ClientFlags,
}

impl KeyspaceFlags {
    /// Parses a key from the command line.
    fn key(&self, text: &str) -> Result<Vec<u8>, CommandFailure> {
        value::key_argument(text, self.text)
            .map_err(|why| usage_error(&[format!("invalid key {}: {why}", quote(text))]))
    }
}

/// The arguments of `datanode put`.
#[derive(Args)]
pub struct PutOptions {
    /// The key: text, or 0x and hexadecimal digits
    key: String,
    /// The value, which is stored verbatim. `-` reads the value from standard input
    #[arg(allow_negative_numbers = true)]
    value: String,
    #[command(flatten)]
    target: KeyspaceFlags,
}

/// The arguments of `datanode get`.
#[derive(Args)]
pub struct GetOptions {
    /// The key: text, or 0x and hexadecimal digits
    key: String,
    /// Print the value without a newline after it
    #[arg(long)]
    raw: bool,
    /// Allow a follower (a read-only copy of the region) to serve the read, if its data is at most this old
    /// [default: read from the writer]
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    max_age: Option<Duration>,
    #[command(flatten)]
    target: KeyspaceFlags,
}

/// The arguments of `datanode delete`.
#[derive(Args)]
pub struct DeleteOptions {
    /// The key: text, or 0x and hexadecimal digits
    key: String,
    #[command(flatten)]
    target: KeyspaceFlags,
}

/// The arguments of `datanode scan`.
#[derive(Args)]
pub struct ScanOptions {
    /// Start at this key
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// Stop before this key
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// Print only keys with this prefix
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Stop after this many keys [default: all]
    #[arg(long, value_name = "N", value_parser = value::number::<usize>)]
    limit: Option<usize>,
    #[command(flatten)]
    target: KeyspaceFlags,
}

/// Returns the usage error that lists `problems`.
pub(crate) fn usage_error(problems: &[String]) -> CommandFailure {
    CommandFailure { code: EXIT_USAGE, why: problems.join("\nerror: ") }
}

/// Writes to standard output. Returns `false` if the reader has closed it, as `head` does.
pub(crate) fn print(bytes: &[u8]) -> Result<bool, CommandFailure> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(format!("cannot write to standard output: {error}").into()),
    }
}

/// A client for one keyspace: its router, and the dialer for its datanodes.
struct Keyspace {
    metasrv: Connection,
    router: Router,
    dialer: Dialer,
    timeout: Duration,
}

impl Keyspace {
    async fn open(target: &KeyspaceFlags) -> Result<Keyspace, CommandFailure> {
        let metasrv = Connection::new(&target.flags)?;
        let router = metasrv.router(&target.keyspace, target.timeout).await?;
        let is_sidecar = |route: Route| automatic_id::belongs_to(NodeId(route.node_id), &target.keyspace);
        if router.locate(&[0]).is_some_and(is_sidecar) {
            return Err(format!(
                "keyspace {} belongs to sidecars, and is not a key-value store. Send your application's requests to \
                 any of them",
                quote(&target.keyspace)
            )
            .into());
        }
        let tls = metasrv.client.config().tls.clone().filter(|_| !target.plain_datanodes);
        Ok(Keyspace { metasrv, router, dialer: Dialer::default().secured(tls), timeout: target.timeout })
    }

    /// Connects to the route's datanode and makes one call. A failure to connect is returned as a refusal, so
    /// that the router retries: nothing was sent.
    async fn call<M, T, F>(
        &self,
        route: &Route,
        message: M,
        send: impl FnOnce(KeyValueClient<Channel>, Request<M>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let connect = async {
            let endpoint = Endpoint::from_shared(format!("{}://{}", self.dialer.scheme(), route.node_addr))?;
            let endpoint = endpoint.connect_timeout(Duration::from_secs(2));
            self.dialer.connected(&endpoint, &DeferredClose::default()).await
        };
        let (code, symptom) = match connect.await {
            Ok(channel) => match send(KeyValueClient::new(channel), route.request(message)).await {
                // Only a status that the transport created has a source.
                Err(status) if std::error::Error::source(&status).is_some() => {
                    (Code::Unavailable, "the connection was lost during the request".to_owned())
                }
                result => return result,
            },
            Err(error) => (Code::FailedPrecondition, root_cause(&error)),
        };
        let datanode = format!("datanode {} at {} cannot be reached", route.node_id, route.node_addr);
        Err(match ConnectionFault::probe(&self.dialer, &route.node_addr).await {
            // The router does not retry this code.
            Some(fault) if !fault.is_transient() => {
                Status::invalid_argument(format!("{datanode}: {fault} ({})", self.advice(&fault)))
            }
            Some(fault) if code == Code::FailedPrecondition => {
                Status::new(code, format!("{datanode}: {fault}"))
            }
            _ => Status::new(code, format!("{datanode}: {symptom}")),
        })
    }

    /// Returns the cure for a misconfigured connection to a datanode.
    fn advice(&self, fault: &ConnectionFault) -> &'static str {
        match fault {
            ConnectionFault::TlsUnsupported => "add --plain-datanodes",
            ConnectionFault::TlsRequired if self.metasrv.client.config().tls.is_some() => {
                "remove --plain-datanodes"
            }
            ConnectionFault::OtherProtocol(_) => "correct the datanode's --advertise-addr",
            fault => fault.advice(),
        }
    }

    /// Describes a request that failed on `route`. Adds the cause and the cure if the region is down.
    async fn failure(&self, route: Option<Route>, error: &CallError) -> CommandFailure {
        let is_unavailable = match error {
            CallError::Failed(status) => {
                matches!(status.code(), Code::DeadlineExceeded | Code::Unavailable | Code::Unknown)
            }
            _ => true,
        };
        let Some(Route { region_id, .. }) = route.filter(|_| is_unavailable) else {
            return error.to_string().into();
        };
        let cure = self.metasrv.explain_region(region_id).await.unwrap_or_else(|| {
            let command = self.metasrv.with_flags(&format!("metactl why region {region_id}"));
            format!("To find the cause, run: {command}")
        });
        format!("{error}\n{cure}").into()
    }

    /// Routes a put or a delete. The request is not retried after an unknown outcome, because it could
    /// overwrite a newer value.
    async fn write<T, F>(&self, key: &[u8], send: impl FnMut(Route) -> F) -> Result<(), CommandFailure>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let Err(error) = self.router.call(key, self.timeout, send).await else { return Ok(()) };
        let mut failure = self.failure(self.router.locate(key), &error).await;
        let rejections = [Code::ResourceExhausted, Code::InvalidArgument, Code::Unimplemented];
        // UNAVAILABLE can also come from a broken connection, so only the datanode's message settles it.
        let is_refusal = |status: &Status| {
            rejections.contains(&status.code()) || status.message().starts_with("nothing was written")
        };
        if matches!(error, CallError::Failed(status) if !is_refusal(&status)) {
            let (name, key) = (quote(self.router.name()), quote(&format_key(key)));
            let command = self.metasrv.with_flags(&format!("datanode get --keyspace {name} {key}"));
            failure.why.push_str(&format!("\nThe write may have been applied. To check, run: {command}"));
        }
        Err(failure)
    }
}

/// Runs `datanode put`, which sets the value of a key.
pub(crate) async fn put(options: PutOptions) -> Result<(), CommandFailure> {
    let (key, mut value) = (&options.target.key(&options.key)?, options.value.into_bytes());
    if value == b"-" {
        value.clear();
        let read = std::io::stdin().lock().take(MAX_VALUE_BYTES as u64 + 1).read_to_end(&mut value);
        read.map_err(|error| format!("cannot read standard input: {error}"))?;
    }
    if value.len() > MAX_VALUE_BYTES {
        return Err(usage_error(&[format!("the value is larger than the limit of {MAX_VALUE_BYTES} bytes")]));
    }
    let keyspace = Keyspace::open(&options.target).await?;
    let send = async |route: Route| {
        let request = PutRequest { region_id: route.region_id, key: key.clone(), value: value.clone() };
        keyspace
            .call(&route, request, |mut datanode, request| async move { datanode.put(request).await })
            .await
    };
    keyspace.write(key, send).await
}

/// Runs `datanode delete`, which removes a key.
pub(crate) async fn delete(options: DeleteOptions) -> Result<(), CommandFailure> {
    let (key, keyspace) = (&options.target.key(&options.key)?, Keyspace::open(&options.target).await?);
    let send = async |route: Route| {
        let request = DeleteRequest { region_id: route.region_id, key: key.clone() };
        keyspace
            .call(&route, request, |mut datanode, request| async move { datanode.delete(request).await })
            .await
    };
    keyspace.write(key, send).await
}

/// Prints the value of a key.
pub(crate) async fn get(options: GetOptions) -> Result<(), CommandFailure> {
    let (key, keyspace) = (&options.target.key(&options.key)?, Keyspace::open(&options.target).await?);
    let send = async |route: Route, max_age: Option<Duration>| {
        let max_age_ms = max_age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        let request = GetRequest { region_id: route.region_id, key: key.clone(), max_age_ms };
        keyspace
            .call(&route, request, |mut datanode, request| async move { datanode.get(request).await })
            .await
    };
    let Keyspace { router, timeout, .. } = &keyspace;
    let answer = match options.max_age {
        Some(max_age) => router.read(key, max_age, *timeout, |route, age| send(route, Some(age))).await,
        None => router.call_idempotent(key, *timeout, |route| send(route, None)).await,
    };
    let response = match answer {
        Ok(response) => response.into_inner(),
        Err(error) => return Err(keyspace.failure(router.locate(key), &error).await),
    };
    let Some(mut value) = response.value else {
        return Err(CommandFailure {
            code: EXIT_NOT_FOUND,
            why: format!("keyspace {} has no key {}", router.name(), quote(&format_key(key))),
        });
    };
    value.extend((!options.raw).then_some(b'\n'));
    print(&value).map(drop)
}

/// Prints one line for each pair. Splits and merges during the scan neither hide nor repeat a key.
pub(crate) async fn scan(options: ScanOptions) -> Result<(), CommandFailure> {
    let wanted = selected_keys(&options)?;
    let keyspace = Keyspace::open(&options.target).await?;
    let Some(all) = keyspace.router.scan(b"", b"").rest().cloned() else { return Ok(()) };
    // A hash keyspace is not in key order, so scan all of it and filter the keys.
    let first = if all.hashed {
        all
    } else {
        KeyRange { start: wanted.start.clone(), end: wanted.end.clone(), ..all }
    };
    let cursor = if first.hashed { Vec::new() } else { first.start.clone() };
    // Each entry is a range that is still to be read, and the `start` of its next request.
    let mut pending = vec![(first, cursor)];
    let mut left = options.limit.unwrap_or(usize::MAX);
    while left > 0
        && let Some((mut range, cursor)) = pending.pop()
    {
        let limit = if range.hashed { 0 } else { u32::try_from(left).unwrap_or(0) };
        let Some(page) = read_page(&keyspace, &range, &cursor, limit).await? else { continue };
        let region_end = page.range.map(|served| served.end).unwrap_or_default();
        if !region_end.is_empty() && range.has(&region_end) {
            // After a merge, a lower cursor would return a page of earlier keys, which ends this range.
            let cursor = if range.hashed { cursor } else { cursor.max(region_end.clone()) };
            pending.push((KeyRange { start: region_end.clone(), ..range.clone() }, cursor));
            range.end = region_end;
        }
        let mut lines = String::new();
        let is_wanted = |pair: &&KeyValuePair| range.has_key(&pair.key) && wanted.has(&pair.key);
        for pair in page.pairs.iter().filter(is_wanted).take(left) {
            lines.push_str(&format_pair(&pair.key, &pair.value));
            left -= 1;
        }
        if !print(lines.as_bytes())? {
            break;
        }
        if let Some(last) =
            page.pairs.last().filter(|last| page.more && (range.hashed || range.has(&last.key)))
        {
            pending.push((range, [last.key.as_slice(), &[0]].concat()));
        }
    }
    Ok(())
}

/// Reads a page from the region that has the start of `range`. Returns `None` if the range is empty.
async fn read_page(
    keyspace: &Keyspace,
    range: &KeyRange,
    cursor: &[u8],
    limit: u32,
) -> Result<Option<ScanResponse>, CommandFailure> {
    let last_route = Cell::new(None);
    let send = async |route: Route, _| {
        last_route.set(Some(route.clone()));
        let request =
            ScanRequest { region_id: route.region_id, start: cursor.to_vec(), limit, max_age_ms: None };
        let page = keyspace
            .call(&route, request, |mut datanode, request| async move { datanode.scan(request).await });
        let page = page.await?.into_inner();
        if !page.range.as_ref().is_some_and(|served| served.has(&range.start)) {
            return Err(Status::failed_precondition(format!("region {} was split", route.region_id)));
        }
        Ok(Served { found: page, end: Vec::new() })
    };
    let page = keyspace.router.scan(&range.start, &range.end).next(keyspace.timeout, send).await;
    match page {
        Ok(page) => Ok(page),
        Err(error) => Err(keyspace.failure(last_route.take(), &error).await),
    }
}

/// Returns the keys that `--start`, `--end` and `--prefix` select.
fn selected_keys(options: &ScanOptions) -> Result<KeyRange, CommandFailure> {
    let parse = |key: &Option<String>| options.target.key(key.as_deref().unwrap_or_default());
    let (start, end, prefix) = (parse(&options.start)?, parse(&options.end)?, parse(&options.prefix)?);
    let mut after_prefix = prefix.clone();
    while after_prefix.pop_if(|byte| *byte == u8::MAX).is_some() {}
    after_prefix.last_mut().into_iter().for_each(|byte| *byte += 1);
    let end = [end, after_prefix].into_iter().filter(|bound| !bound.is_empty()).min().unwrap_or_default();
    Ok(KeyRange { start: start.max(prefix), end, ..KeyRange::default() })
}

/// Formats one line of `datanode scan`. The value is hexadecimal if it would disturb the terminal, or
/// could be mistaken for hexadecimal.
fn format_pair(key: &[u8], value: &[u8]) -> String {
    let value = match std::str::from_utf8(value) {
        Ok(text) if !text.starts_with("0x") && escape_except(text, &[]) == text => text.to_owned(),
        _ => format_hex(value),
    };
    format!("{}\t{value}\n", format_key(key))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use proptest::prelude::*;

    use super::*;
    use crate::{Cli, Command};

    /// Returns the key that `datanode get` reads from these arguments.
    fn key_of_get(arguments: &[&str]) -> Result<Vec<u8>, String> {
        let cli = Cli::try_parse_from([&["datanode", "get", "--keyspace", "users"], arguments].concat());
        let Command::Get(options) = cli.map_err(|error| error.to_string())?.command else {
            panic!("the command is not `get`")
        };
        options.target.key(&options.key).map_err(|failure| failure.why)
    }

    proptest! {
        #[test]
        fn every_key_that_scan_prints_can_be_given_to_get(
            key in prop_oneof![
                any::<Vec<u8>>(),
                any::<String>().prop_map(String::into_bytes),
                "(0x|-|--| )?[a-f0-9 ,'ü\t\n\u{202e}]{0,6}".prop_map(String::into_bytes),
            ],
            value in any::<Vec<u8>>(),
        ) {
            let line = format_pair(&key, &value);
            prop_assert_eq!((line.lines().count(), line.matches('\t').count()), (1, 1));
            prop_assert_eq!(key_of_get(&[line.split('\t').next().unwrap()]), Ok(key));
        }
    }

    #[test]
    fn the_text_flag_makes_keys_literal() {
        assert_eq!(key_of_get(&["0x41"]).unwrap(), b"A");
        assert_eq!(key_of_get(&["0x41", "--text"]).unwrap(), b"0x41");
        assert!(key_of_get(&["0xyz"]).unwrap_err().contains("--text"));
    }

    #[test]
    fn a_value_is_text_unless_it_would_disturb_the_terminal() {
        assert_eq!(format_pair(b"k", b"-5"), "k\t-5\n");
        assert_eq!(format_pair(b"k", "a\u{202e}".as_bytes()), "k\t0x61e280ae\n");
    }
}
