//! The command-line client: `datanode put`, `get`, `delete` and `scan`. A [`Router`] sends each request to
//! the datanode that owns the key.

use std::io::{ErrorKind, Read as _, Write as _};
use std::time::Duration;

use clap::Args;
use metasrv_client::{
    CallError, ClientError, KeyRange, MetaClient, MetaClientConfig, Role, Route, Router, Served,
    parse_address,
};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{DeleteRequest, GetRequest, KeyValuePair, PutRequest, ScanRequest, ScanResponse};
use metasrv_settings::{address, value};
use metasrv_tls::{DeferredClose, Dialer};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::exit::{CommandFailure, EXIT_NOT_FOUND, EXIT_USAGE};
use super::flags::{ClientFlags, METASRV_PORT, Reader};
use super::service::MAX_VALUE_BYTES;
use super::tls::DatanodeTls;

/// Address of the metasrv replica to use if `--metasrv` is not set.
const LOCAL_REPLICA: &str = "127.0.0.1:3002";

/// A key on the command line.
#[derive(Clone, Default, Debug)]
struct Key(Vec<u8>);

fn parse_key(text: &str) -> Result<Key, String> {
    value::key(text).map(Key)
}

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
    /// The time limit of each request, including its retries
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_timeout)]
    timeout: Duration,
    /// Connect to datanodes without TLS, even if metasrv requires it
    #[arg(long)]
    plain_datanodes: bool,
    #[command(flatten)]
    flags: ClientFlags,
}

/// The arguments of `datanode put`.
#[derive(Args)]
pub struct PutOptions {
    /// The key: text, or 0x and hexadecimal digits
    #[arg(value_parser = parse_key)]
    key: Key,
    /// The value, stored verbatim; - reads it from standard input
    #[arg(allow_negative_numbers = true)]
    value: String,
    #[command(flatten)]
    target: KeyspaceFlags,
}

/// The arguments of `datanode get`.
#[derive(Args)]
pub struct GetOptions {
    /// The key: text, or 0x and hexadecimal digits
    #[arg(value_parser = parse_key)]
    key: Key,
    /// Print the value without a newline after it
    #[arg(long)]
    raw: bool,
    /// Let a follower answer; its value may lack the writes of at most this much time [default: a strict read]
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    max_age: Option<Duration>,
    #[command(flatten)]
    target: KeyspaceFlags,
}

/// The arguments of `datanode delete`.
#[derive(Args)]
pub struct DeleteOptions {
    /// The key: text, or 0x and hexadecimal digits
    #[arg(value_parser = parse_key)]
    key: Key,
    #[command(flatten)]
    target: KeyspaceFlags,
}

/// The arguments of `datanode scan`.
#[derive(Args)]
pub struct ScanOptions {
    /// Start at this key
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    start: Option<Key>,
    /// Stop before this key
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    end: Option<Key>,
    /// Print only keys with this prefix
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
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

/// Builds a client of metasrv from flags and `DATANODE_` variables.
pub(crate) fn connect(flags: &ClientFlags) -> Result<MetaClient, CommandFailure> {
    let mut reader = Reader::new(&flags.0, std::env::vars_os());
    let replicas =
        reader.get("metasrv", |text| address::each_to_connect_to(text, METASRV_PORT, parse_address));
    let (cluster_id, secure) =
        (reader.get("cluster-id", value::number), DatanodeTls::read(&mut reader, None));
    if !reader.problems.is_empty() {
        return Err(usage_error(&reader.problems));
    }
    let replicas = replicas.unwrap_or_else(|| vec![LOCAL_REPLICA.to_owned()]);
    let mut config = MetaClientConfig::new(replicas, Role::Frontend, rand::random_range(1..=u64::MAX));
    (config.cluster_id, config.tls) = (cluster_id.unwrap_or_default(), secure.client);
    Ok(MetaClient::try_new(config).map_err(|error| error.to_string())?)
}

/// A client for one keyspace: its router, and the dialer for its datanodes.
struct Keyspace {
    router: Router,
    dialer: Dialer,
    timeout: Duration,
}

impl Keyspace {
    async fn open(target: &KeyspaceFlags) -> Result<Keyspace, CommandFailure> {
        let client = connect(&target.flags)?;
        let router =
            client.keyspace(&target.keyspace, target.timeout).await.map_err(|error| match error {
                ClientError::NotFound(_) => {
                    let name = &target.keyspace;
                    CommandFailure {
                        code: EXIT_NOT_FOUND,
                        why: format!(
                            "keyspace {name} does not exist. Create it: metactl keyspace create {name} --hash"
                        ),
                    }
                }
                ClientError::NobodyReachable { .. } => {
                    format!("{error}. Set --metasrv to the address of a replica").into()
                }
                error => CommandFailure::from(error.to_string()),
            })?;
        let tls = client.config().tls.clone().filter(|_| !target.plain_datanodes);
        Ok(Keyspace { router, dialer: Dialer::default().secured(tls), timeout: target.timeout })
    }

    /// Connects to the route's datanode. A connection failure is returned as a refusal, so that the router
    /// retries: nothing was sent.
    async fn datanode(&self, route: &Route) -> Result<KeyValueClient<Channel>, Status> {
        let unreachable = |error: &dyn std::error::Error| {
            let cause = std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error);
            Status::failed_precondition(format!(
                "datanode {} at {} cannot be reached: {cause}",
                route.node_id, route.node_addr
            ))
        };
        let endpoint = Endpoint::from_shared(format!("{}://{}", self.dialer.scheme(), route.node_addr));
        let endpoint = endpoint.map_err(|error| unreachable(&error))?.connect_timeout(Duration::from_secs(2));
        let channel = self.dialer.connected(&endpoint, &DeferredClose::default()).await;
        channel.map(KeyValueClient::new).map_err(|error| unreachable(&error))
    }

    fn failure(&self, key: &[u8], error: &CallError) -> CommandFailure {
        match self.router.locate(key) {
            Some(route) if matches!(error, CallError::TimedOut { .. }) => {
                format!("{error}. See: metactl why region {}", route.region_id).into()
            }
            _ => error.to_string().into(),
        }
    }

    /// Routes a put or a delete. The request is not retried after an unknown outcome, because it could
    /// overwrite a newer value.
    async fn write<T, F>(&self, key: &[u8], send: impl FnMut(Route) -> F) -> Result<(), CommandFailure>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let Err(error) = self.router.call(key, self.timeout, send).await else { return Ok(()) };
        let mut failure = self.failure(key, &error);
        if matches!(error, CallError::Failed(status) if !matches!(status.code(), Code::ResourceExhausted | Code::InvalidArgument | Code::Unimplemented))
        {
            failure.why.push_str(". Check the key with `datanode get`");
        }
        Err(failure)
    }
}

/// Runs `datanode put`, which sets the value of a key.
pub(crate) async fn put(options: PutOptions) -> Result<(), CommandFailure> {
    let (Key(key), mut value) = (&options.key, options.value.into_bytes());
    if value == b"-" {
        value.clear();
        let read = std::io::stdin().lock().take(MAX_VALUE_BYTES as u64 + 1).read_to_end(&mut value);
        read.map_err(|error| format!("cannot read standard input: {error}"))?;
    }
    if value.len() > MAX_VALUE_BYTES {
        return Err(usage_error(&[format!("the value has more than {MAX_VALUE_BYTES} bytes")]));
    }
    let keyspace = Keyspace::open(&options.target).await?;
    let send = async |route: Route| {
        let request = PutRequest { region_id: route.region_id, key: key.clone(), value: value.clone() };
        keyspace.datanode(&route).await?.put(request).await
    };
    keyspace.write(key, send).await
}

/// Runs `datanode delete`, which removes a key.
pub(crate) async fn delete(options: DeleteOptions) -> Result<(), CommandFailure> {
    let (Key(key), keyspace) = (&options.key, Keyspace::open(&options.target).await?);
    let send = async |route: Route| {
        keyspace
            .datanode(&route)
            .await?
            .delete(DeleteRequest { region_id: route.region_id, key: key.clone() })
            .await
    };
    keyspace.write(key, send).await
}

/// Prints the value of a key.
pub(crate) async fn get(options: GetOptions) -> Result<(), CommandFailure> {
    let (Key(key), keyspace) = (&options.key, Keyspace::open(&options.target).await?);
    let send = async |route: Route, max_age: Option<Duration>| {
        let max_age_ms = max_age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        let request = GetRequest { region_id: route.region_id, key: key.clone(), max_age_ms };
        keyspace.datanode(&route).await?.get(request).await
    };
    let Keyspace { router, timeout, .. } = &keyspace;
    let answer = match options.max_age {
        Some(max_age) => router.read(key, max_age, *timeout, |route, age| send(route, Some(age))).await,
        None => router.call_idempotent(key, *timeout, |route| send(route, None)).await,
    };
    let Some(mut value) = answer.map_err(|error| keyspace.failure(key, &error))?.into_inner().value else {
        return Err(CommandFailure {
            code: EXIT_NOT_FOUND,
            why: format!("keyspace {} has no key {}", keyspace.router.name(), printable(key)),
        });
    };
    value.extend((!options.raw).then_some(b'\n'));
    print(&value).map(drop)
}

/// Prints one line for each pair. Splits and merges during the scan neither hide nor repeat a key.
pub(crate) async fn scan(options: ScanOptions) -> Result<(), CommandFailure> {
    let keyspace = Keyspace::open(&options.target).await?;
    let wanted = selected_keys(&options);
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
            lines.push_str(&format!("{}\t{}\n", printable(&pair.key), printable(&pair.value)));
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
    let send = async |route: Route, _| {
        let request =
            ScanRequest { region_id: route.region_id, start: cursor.to_vec(), limit, max_age_ms: None };
        let page = keyspace.datanode(&route).await?.scan(request).await?.into_inner();
        if !page.range.as_ref().is_some_and(|served| served.has(&range.start)) {
            return Err(Status::failed_precondition(format!("region {} was split", route.region_id)));
        }
        Ok(Served { found: page, end: Vec::new() })
    };
    let page = keyspace.router.scan(&range.start, &range.end).next(keyspace.timeout, send).await;
    Ok(page.map_err(|error| error.to_string())?)
}

/// Returns the keys that `--start`, `--end` and `--prefix` select.
fn selected_keys(options: &ScanOptions) -> KeyRange {
    let [start, end, prefix] =
        [&options.start, &options.end, &options.prefix].map(|key| key.clone().unwrap_or_default().0);
    let mut after_prefix = prefix.clone();
    while after_prefix.pop_if(|byte| *byte == u8::MAX).is_some() {}
    after_prefix.last_mut().into_iter().for_each(|byte| *byte += 1);
    let end = [end, after_prefix].into_iter().filter(|bound| !bound.is_empty()).min().unwrap_or_default();
    KeyRange { start: start.max(prefix), end, ..KeyRange::default() }
}

/// Formats bytes as text if they are printable, and in hexadecimal otherwise. The result parses back to the
/// same key.
fn printable(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.starts_with("0x") && !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02x}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_key_can_be_typed_back() {
        for key in [&b"ada"[..], b"", b"0x41", b"a\tb", &[0, 255], "größe".as_bytes()] {
            assert_eq!(value::key(&printable(key)).unwrap(), key);
        }
    }
}
