//! Reads and validates the settings of `datanode run`, from flags and environment variables.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use datanode::HeartbeatTaskOptions;
use metasrv_client::{MetaClientConfig, parse_address};
use metasrv_core::keyspace;
use metasrv_proto::meta::Role;
use metasrv_settings::{address, log_filter, value};
use metasrv_tls::{Clients, ServerTls, TlsFiles};
use metasrv_trace::export::Export;

use super::bucket::BucketSettings;
use super::flags::{METASRV_PORT, Reader, RunFlags};
use super::logging::LogFormat;
use super::tls::{CertificateSubject, DatanodeTls};

/// Maximum length of a zone or host label that metasrv accepts.
const MAX_LABEL_BYTES: usize = 256;

/// Default gRPC port of a datanode.
const DATANODE_PORT: u16 = 4001;

/// The follow intervals that the SDK accepts.
const FOLLOW_INTERVALS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(600);

/// The flags of `datanode run`.
#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    flags: RunFlags,
    /// Use leases although the storage fences; for tests of the lease rules
    #[arg(long, hide = true)]
    keep_to_leases: bool,
    /// Keep writing after the lease has ended, ignoring fencing; for tests that must detect this
    #[cfg_attr(feature = "failpoints", arg(long, hide = true))]
    #[cfg_attr(not(feature = "failpoints"), arg(skip))]
    write_without_right: bool,
    /// Set a failpoint, in the syntax of the `fail` crate: put=1*sleep(1000)
    #[cfg(feature = "failpoints")]
    #[arg(long = "failpoint", hide = true, value_name = "POINT=ACTIONS", value_parser = failpoint)]
    _failpoint: Option<()>,
}

/// The validated settings of `datanode run`.
pub struct Settings {
    /// Address that the gRPC server listens on.
    pub grpc_addr: SocketAddr,
    /// Address at which `/metrics` is served. `None` serves no metrics.
    pub http_addr: Option<SocketAddr>,
    /// TLS settings of that port. `None` serves plaintext.
    pub http_tls: Option<(TlsFiles, Clients)>,
    /// Address that is reported to metasrv, at which clients reach this node.
    pub advertise_addr: String,
    /// This node's private data directory.
    pub data: PathBuf,
    /// Directory that stores the regions. `None` selects `DATA/regions`.
    pub shared: Option<PathBuf>,
    /// Bucket that stores the regions instead of a directory.
    pub bucket: Option<BucketSettings>,
    /// Zone label for placement, or empty if not set.
    pub zone: String,
    /// Host label for placement. `None` selects the machine's host name.
    pub host: Option<String>,
    /// Capacity relative to other nodes, at least 1.
    pub weight: u32,
    /// Maximum number of regions on this node, or 0 for no limit.
    pub max_regions: u32,
    /// Keyspaces that this node serves. If empty, the node serves all regions.
    pub keyspaces: Vec<String>,
    /// Interval between two reads of a follower. `None` selects the storage's default.
    pub follow_interval: Option<Duration>,
    /// Maximum time after the start for which loading followers keep the datanode from being ready.
    pub warm_up_limit: Duration,
    /// File to which acknowledged writes are logged, for tests.
    pub write_intervals: Option<PathBuf>,
    /// Whether to write without a valid lease, for tests that must detect this.
    pub write_without_right: bool,
    /// Whether to use leases although the storage fences, for tests.
    pub keep_to_leases: bool,
    /// Whether the datanode runs as the worker of a supervisor process.
    pub supervised: bool,
    /// Whether leases are also renewed by UDP.
    pub renewal_lane: bool,
    /// Maximum time from the shutdown signal until the process exits.
    pub shutdown_timeout: Duration,
    /// Heartbeat interval until metasrv sends its own.
    pub heartbeat_interval: Duration,
    /// Log filter, such as `warn,datanode=debug`.
    pub log_level: String,
    /// Format of log lines.
    pub log_format: LogFormat,
    /// Collector that spans are exported to. `None` disables the export.
    pub otlp: Option<Export>,
    /// TLS settings of the gRPC port. `None` serves plaintext.
    pub port_tls: Option<ServerTls>,
    /// Settings of the metasrv client: the replicas' addresses, TLS and this node's id.
    pub client: MetaClientConfig,
    /// Warnings about settings that are accepted but probably unintended.
    pub warnings: Vec<String>,
}

#[cfg(feature = "failpoints")]
fn failpoint(argument: &str) -> Result<(), String> {
    let (point, actions) = argument.split_once('=').ok_or("must be POINT=ACTIONS")?;
    fail::cfg(point, actions)
}

/// Parses `--node-id`.
pub fn node_id(text: &str) -> Result<u64, String> {
    // `metactl` prints ids such as `d3`.
    match value::number(text).or_else(|why| value::node_id(text).map_err(|_| why))? {
        0 => Err("must be at least 1, because datanode ids start at 1".to_owned()),
        id => Ok(id),
    }
}

/// Parses `--zone` or `--host`.
pub fn label(text: &str) -> Result<String, String> {
    if text.len() > MAX_LABEL_BYTES {
        return Err(format!("must have at most {MAX_LABEL_BYTES} bytes"));
    }
    Ok(text.to_owned())
}

/// Parses `--weight`.
pub fn weight(text: &str) -> Result<u32, String> {
    match value::number(text)? {
        0 => {
            Err("must be at least 1. To keep new regions off a datanode, use `metactl node cordon`"
                .to_owned())
        }
        weight => Ok(weight),
    }
}

/// Parses `--advertise-addr`.
pub fn advertise_addr(text: &str) -> Result<String, String> {
    address::to_advertise(parse_address(text).as_deref().unwrap_or(text), DATANODE_PORT)
}

fn keyspaces(text: &str) -> Result<Vec<String>, String> {
    let mut names: Vec<String> = value::list(text).into_iter().map(str::to_owned).collect();
    names.iter().try_for_each(|name| keyspace::check_name(name)).map_err(|unfit| unfit.to_string())?;
    names.sort_unstable();
    names.dedup();
    let most = HeartbeatTaskOptions::MAX_KEYSPACES;
    if (1..=most).contains(&names.len()) { Ok(names) } else { Err(format!("must have 1 to {most} names")) }
}

fn follow_interval(text: &str) -> Result<Duration, String> {
    Some(value::duration(text)?)
        .filter(|interval| FOLLOW_INTERVALS.contains(interval))
        .ok_or_else(|| "must be from 10ms to 10m".to_owned())
}

fn heartbeat_interval(text: &str) -> Result<Duration, String> {
    Some(value::duration(text)?)
        .filter(|interval| *interval >= Duration::from_millis(50))
        .ok_or_else(|| "must be at least 50ms".to_owned())
}

fn path(text: &str) -> Result<PathBuf, String> {
    metasrv_settings::path::check_expanded(text).map(|()| PathBuf::from(text))
}

impl Options {
    /// Validates all flags and environment variables.
    ///
    /// # Errors
    /// One message per problem, naming the flag and the source of its value.
    pub fn check(self) -> Result<Settings, Vec<String>> {
        self.check_with(std::env::vars_os())
    }

    fn check_with(
        self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Settings, Vec<String>> {
        let mut reader = Reader::new(&self.flags.0, environment);
        let node_id = reader.require("node-id", node_id);
        let metasrv =
            reader.require("metasrv", |text| address::each_to_connect_to(text, METASRV_PORT, parse_address));
        let grpc_addr = reader.get("grpc-addr", |text| address::to_listen_on(text, DATANODE_PORT));
        let http_addr = reader.get("http-addr", |text| address::to_listen_on(text, DATANODE_PORT + 1));
        let weight = reader.get("weight", weight);
        let max_regions = reader.get("max-regions", value::number);
        let heartbeat_interval = reader.get("heartbeat-interval", heartbeat_interval);
        let follow_interval = reader.get("follow-interval", follow_interval);
        let warm_up_limit = reader.get("warm-up-limit", value::duration).unwrap_or_default();
        let shutdown_timeout = reader.get("shutdown-timeout", value::duration).unwrap_or_default();
        let advertise_addr = read_advertise_addr(&mut reader, grpc_addr);
        let (data, served) = (reader.require("data", path), reader.get("keyspaces", keyspaces));
        let (shared, write_intervals) = (reader.get("shared", path), reader.get("write-intervals", path));
        let (zone, host) = (reader.get("zone", label), reader.get("host", label));
        let supervised = reader.get("supervised", value::boolean).unwrap_or(false);
        let renewal_lane = reader.get("renewal-lane", value::auto_or_off).unwrap_or(true);
        let cluster_id = reader.get("cluster-id", value::number);
        let pin = reader.get("installation", str::parse);
        let log_level = reader.get("log-level", log_filter);
        let log_format = reader.get("log-format", LogFormat::parse).unwrap_or(LogFormat::Text);
        let holder = CertificateSubject { cluster_id, node_id, host: advertise_addr.as_deref() };
        let problems = reader.problems.len();
        let secure = DatanodeTls::read(&mut reader, Some(&holder));
        // After an error in the TLS settings, it is unknown whether the ports would use TLS.
        if reader.problems.len() == problems {
            secure.check_exposure(&mut reader, [grpc_addr, http_addr]);
        }
        let (bucket, otlp_endpoint) = (BucketSettings::read(&mut reader), reader.text("otlp-endpoint"));
        if otlp_endpoint.is_some() && !metasrv_trace::export::IS_BUILT_IN {
            reader.report_problem(
                "otlp-endpoint",
                "is not supported by this build. Rebuild the datanode with --features otlp",
            );
        }
        let (Some(node_id), Some(metasrv), Some(grpc_addr), Some(advertise_addr), Some(data)) =
            (node_id, metasrv, grpc_addr, advertise_addr, data)
        else {
            return Err(reader.problems);
        };
        let (Some(weight), Some(heartbeat_interval), Some(cluster_id), Some(log_level)) =
            (weight, heartbeat_interval, cluster_id, log_level)
        else {
            return Err(reader.problems);
        };
        if !reader.problems.is_empty() {
            return Err(reader.problems);
        }
        let mut client = MetaClientConfig::new(metasrv, Role::Datanode, node_id);
        (client.cluster_id, client.pin) = (cluster_id, pin);
        client.tls = secure.client.clone();
        Ok(Settings {
            grpc_addr,
            http_addr,
            http_tls: secure.port_settings,
            advertise_addr,
            data,
            shared,
            bucket,
            zone: zone.unwrap_or_default(),
            host,
            weight,
            max_regions: max_regions.unwrap_or_default(),
            keyspaces: served.unwrap_or_default(),
            follow_interval,
            warm_up_limit,
            write_intervals,
            write_without_right: self.write_without_right,
            keep_to_leases: self.keep_to_leases,
            supervised,
            renewal_lane,
            shutdown_timeout,
            heartbeat_interval,
            log_level,
            log_format,
            otlp: otlp_endpoint.map(|endpoint| Export {
                endpoint,
                service: "datanode",
                instance: format!("datanode-{node_id}"),
            }),
            port_tls: secure.server,
            client,
            warnings: reader.warnings,
        })
    }
}

/// Parses `--advertise-addr`, whose default is the listen address.
fn read_advertise_addr(reader: &mut Reader, grpc_addr: Option<SocketAddr>) -> Option<String> {
    match (reader.text("advertise-addr"), grpc_addr) {
        (Some(_), _) => reader.get("advertise-addr", advertise_addr),
        (None, Some(own)) if own.ip().is_unspecified() => {
            let rule = format!(
                "must be set, because --grpc-addr {own} is a wildcard address, which clients cannot \
                 connect to"
            );
            reader.report_problem("advertise-addr", &rule);
            None
        }
        (None, own) => own.map(|own| own.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn check_with(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Settings, Vec<String>> {
        let line = [&["datanode"], arguments].concat();
        let options = Line::try_parse_from(line).expect("the command line parses").options;
        options.check_with(environment.iter().map(|(name, value)| (name.into(), value.into())))
    }

    fn check(arguments: &[&str]) -> Result<Settings, Vec<String>> {
        check_with(&[&["--data", "/nowhere"], arguments].concat(), &[])
    }

    #[test]
    fn every_mistake_is_reported_at_once_and_names_its_flag() {
        let arguments = [
            "--node-id",
            "0",
            "--metasrv",
            "a:1,nonsense",
            "--grpc-addr",
            "0.0.0.0:0",
            "--heartbeat-interval",
            "1ms",
            "--weight",
            "0",
            "--log-level",
            "loud",
        ];
        let problems = check(&arguments).err().unwrap();
        let flags: Vec<_> = problems.iter().filter_map(|problem| problem.split(' ').next()).collect();
        assert_eq!(
            flags,
            ["--node-id", "--metasrv", "--grpc-addr", "--weight", "--heartbeat-interval", "--log-level"]
        );
        assert!(problems[1].contains("write nonsense:3002"), "{problems:?}");
        let nothing = check_with(&[], &[]).err().unwrap();
        assert!(
            nothing.iter().all(|problem| problem.contains("DATANODE_")) && nothing.len() == 3,
            "{nothing:?}"
        );
    }

    /// Checks that variables may have quotes (`docker --env-file`), Windows line endings, empty values and
    /// other spellings of true.
    #[test]
    fn variables_are_read_as_they_are_written() {
        let settings = check_with(
            &["--zone", "b"],
            &[
                ("DATANODE_NODE_ID", "\"7\""),
                ("DATANODE_METASRV", "a:1, b:2 \r"),
                ("DATANODE_DATA", " /data "),
                ("DATANODE_SHARED", ""),
                ("DATANODE_WEIGHT", ""),
                ("DATANODE_SUPERVISED", "1"),
                ("DATANODE_ZONE", "a"),
                ("DATANODE_LOG_LEVEL", "warn, datanode=debug"),
                ("DATANODE_SERVICE_HOST", "10.0.0.1"),
                ("DATANODE_WEIGTH", "2"),
            ],
        );
        let settings = settings.unwrap();
        assert_eq!((settings.client.member_id, settings.weight, settings.supervised), (7, 1, true));
        assert_eq!(settings.client.peers, ["a:1", "b:2"]);
        assert_eq!(
            (settings.data, settings.shared, settings.zone),
            (PathBuf::from("/data"), None, "b".to_owned())
        );
        assert_eq!(settings.log_level, "warn,datanode=debug");
        assert!(
            matches!(settings.warnings.as_slice(), [one] if one.contains("did you mean DATANODE_WEIGHT?")),
            "{:?}",
            settings.warnings
        );
        let problems = check_with(
            &["--node-id", "1", "--metasrv", "a:1", "--data", "d"],
            &[("DATANODE_WEIGHT", "much")],
        );
        assert_eq!(
            problems.err().unwrap(),
            ["--weight = \"much\" (environment DATANODE_WEIGHT): must be a whole number"]
        );
    }

    #[test]
    fn the_log_format_is_a_flag_and_a_variable() {
        let required = ["--node-id", "1", "--metasrv", "a:1", "--data", "d"];
        let format = |flags: &[&str], variables| {
            check_with(&[&required[..], flags].concat(), variables).map(|settings| settings.log_format)
        };
        assert_eq!(format(&[], &[]), Ok(LogFormat::Text));
        assert_eq!(format(&["--log-format", "json"], &[]), Ok(LogFormat::Json));
        assert_eq!(format(&[], &[("DATANODE_LOG_FORMAT", "JSON")]), Ok(LogFormat::Json));
        assert!(format(&["--log-format", "xml"], &[]).unwrap_err()[0].ends_with("must be text or json"));
    }

    #[test]
    fn true_and_false_are_accepted_for_on_and_off() {
        for flag in ["--tls-clients", "--renewal-lane", "--log-level"] {
            assert!(check(&["--node-id", "1", "--metasrv", "a:1", flag, "false"]).is_ok(), "{flag}");
        }
        assert!(check(&["--node-id", "1", "--metasrv", "a:1", "--tls-clients", "true"]).is_ok());
    }

    #[test]
    fn an_id_that_metactl_prints_is_accepted() {
        for id in ["3", "d3", "datanode 3"] {
            assert_eq!(check(&["--node-id", id, "--metasrv", "a:1"]).unwrap().client.member_id, 3);
        }
    }

    #[test]
    fn max_regions_is_a_flag_and_a_variable() {
        let required = ["--node-id", "1", "--metasrv", "a:1", "--data", "d"];
        let limit = |flags: &[&str], variables| {
            check_with(&[&required[..], flags].concat(), variables).map(|settings| settings.max_regions)
        };
        assert_eq!(limit(&[], &[]), Ok(0));
        assert_eq!(limit(&["--max-regions", "40"], &[]), Ok(40));
        assert_eq!(limit(&[], &[("DATANODE_MAX_REGIONS", "8")]), Ok(8));
        assert!(limit(&["--max-regions", "many"], &[]).unwrap_err()[0].starts_with("--max-regions"));
    }

    #[test]
    fn the_settings_of_followers_have_defaults_and_limits() {
        let read = |flags: &[&str]| {
            let settings = check(&[&["--node-id", "1", "--metasrv", "a:1"], flags].concat());
            settings.map(|settings| (settings.follow_interval, settings.warm_up_limit))
        };
        assert_eq!(read(&[]), Ok((None, Duration::from_secs(600))));
        let given = read(&["--follow-interval", "10ms", "--warm-up-limit", "0s"]);
        assert_eq!(given, Ok((Some(Duration::from_millis(10)), Duration::ZERO)));
        for wrong in ["9ms", "11m"] {
            let problem = read(&["--follow-interval", wrong]).unwrap_err().remove(0);
            assert!(problem.starts_with("--follow-interval") && problem.contains("10ms to 10m"), "{problem}");
        }
    }

    #[test]
    fn keyspaces_are_a_list_of_valid_names() {
        let arguments = ["--data", "d", "--node-id", "3", "--metasrv", "a:1"];
        let read =
            |text: &str| check_with(&arguments, &[("DATANODE_KEYSPACES", text)]).map(|it| it.keyspaces);
        assert_eq!(read("users, orders,users\r").unwrap(), ["orders", "users"]);
        assert!(read("").unwrap().is_empty());
        let many: Vec<String> = (0..65).map(|number| format!("k{number}")).collect();
        for wrong in ["Orders", ",", &many.join(",")] {
            assert!(read(wrong).unwrap_err()[0].starts_with("--keyspaces"), "{wrong}");
        }
    }

    #[test]
    fn a_plaintext_port_beyond_loopback_needs_the_setting() {
        let near = ["127.0.0.1", "127.9.0.1", "[::1]", "[::ffff:127.0.0.1]"].map(|ip| (ip, false));
        let far = ["0.0.0.0", "[::]", "[::ffff:0.0.0.0]", "10.0.0.1", "[::ffff:10.0.0.1]", "[fd00::1]"];
        for (ip, is_far) in near.into_iter().chain(far.map(|ip| (ip, true))) {
            for flag in ["--grpc-addr", "--http-addr"] {
                let line =
                    format!("--data d --node-id 1 --metasrv a:1 --advertise-addr b:1 {flag} {ip}:4005");
                let problems = |more: &str, variable| {
                    let arguments: Vec<_> = line.split(' ').chain(more.split_whitespace()).collect();
                    check_with(&arguments, &[("DATANODE_ALLOW_PLAINTEXT", variable)])
                        .err()
                        .unwrap_or_default()
                };
                for refusals in
                    [problems("", ""), problems("", "false"), problems("--tls-clients required", "")]
                {
                    assert_eq!(refusals.len(), usize::from(is_far), "{line}: {refusals:?}");
                    let names_cures =
                        |why: &String| why.contains("--allow-plaintext") && why.contains("--tls-ca");
                    assert!(
                        refusals.iter().all(|why| why.starts_with(flag) && names_cures(why)),
                        "{refusals:?}"
                    );
                }
                assert!(
                    problems("--allow-plaintext", "").is_empty() && problems("", "true").is_empty(),
                    "{line}"
                );
            }
        }
    }

    #[test]
    fn a_switch_needs_no_value() {
        for (flags, variable, is_on) in [
            (&["--supervised"][..], "", true),
            (&["--supervised"], "no", true),
            (&[], "no", false),
            (&[], "", false),
        ] {
            let arguments = [&["--data", "d", "--node-id", "3", "--metasrv", "a:1"], flags].concat();
            let settings = check_with(&arguments, &[("DATANODE_SUPERVISED", variable)]).unwrap();
            assert_eq!(settings.supervised, is_on, "{flags:?} {variable}");
        }
    }

    #[test]
    fn the_advertised_address_is_the_one_to_listen_on_where_nothing_else_is_said() {
        let settings =
            check(&["--node-id", "3", "--metasrv", "a:1,b:2", "--grpc-addr", "127.0.0.1:4003"]).unwrap();
        assert_eq!(settings.advertise_addr, "127.0.0.1:4003");
        assert_eq!((settings.client.member_id, settings.client.peers.len()), (3, 2));
        for (bad, hint) in [("[::]:4", "not a wildcard address"), ("fd00::1:4001", "write [fd00::1]:4001")] {
            let problems =
                check(&["--node-id", "3", "--metasrv", "a:1", "--advertise-addr", bad]).err().unwrap();
            assert!(
                problems[0].starts_with("--advertise-addr") && problems[0].contains(hint),
                "{problems:?}"
            );
        }
        let unset =
            check(&["--node-id", "3", "--metasrv", "a:1", "--grpc-addr", "0.0.0.0:4001"]).err().unwrap();
        assert!(unset[0].starts_with("--advertise-addr: must be set"), "{unset:?}");
    }
}
