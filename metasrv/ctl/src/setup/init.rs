//! `metactl init`: describes a new cluster, and writes its authorities and bundles.

use std::path::{Path, PathBuf};

use metasrv_base::config::setting::Flags;
use metasrv_base::config::{self, StoreConfig};
use metasrv_client::InstallationPin;
use metasrv_settings::shell::quote_path;
use metasrv_settings::{address, clean};

use super::directory::Directory;
use super::files::{self, FORMAT};
use super::host_name::HostName;
use super::plan::{Client, Host, Plan, Role, Service, Table};
use super::settings::installed_path;
use super::usage_error;
use crate::cli::InitArgs;
use crate::exit::Failure;
use crate::output::{print_stderr, print_warnings};

/// Name of the first operator.
const OPERATOR: &str = "admin";

/// Files that the hosts get, by their name there.
type Attachments = Vec<(&'static str, Vec<u8>)>;

/// Writes the directory of a new cluster, and prints the next steps. The bundles pin `existing`, or else a new installation.
pub fn init(args: &InitArgs, existing: Option<InstallationPin>) -> Result<(), Failure> {
    let names = HostName::parse_list(&args.hosts).map_err(|why| usage_error(format!("--hosts: {why}")))?;
    let (mut attachments, mut warnings) = (Attachments::new(), Vec::new());
    let replica = etcd_settings(args, &mut attachments, &mut warnings)?;
    let datanode = storage_settings(args, &mut attachments, &mut warnings)?;
    if names.len() < 3 {
        warnings.push(
            "with fewer than three hosts, the cluster does not survive the loss of any machine".to_owned(),
        );
    }
    if let Some(host) = names.iter().find(|host| names.len() > 1 && address::is_loopback(host.as_str())) {
        warnings.push(format!("other machines cannot reach the loopback address {host}"));
    }
    let services = [
        args.etcd_endpoints.is_empty().then_some(Service::Etcd),
        Some(Service::Replica),
        args.storage.as_ref().map(|_| Service::Datanode),
    ];
    let host = |name| Host { services: services.into_iter().flatten().collect(), ..Host::new(name) };
    let operator = Client {
        name: OPERATOR.to_owned(),
        role: Role::Operator,
        node_id: None,
        keyspace: None,
        hosts: Vec::new(),
        valid_for: None,
    };
    let plan = Plan {
        format: FORMAT,
        id: format!("cluster-{:016x}", rand::random::<u64>()),
        installation: Some(existing.unwrap_or_else(|| InstallationPin::short(rand::random())).to_string()),
        valid_for: args.valid_for.clone(),
        last_node_id: 0,
        etcd: Table::new(),
        replica,
        datanode,
        hosts: names.into_iter().map(host).collect(),
        clients: vec![operator],
    };
    let mut directory = Directory::create(&args.cluster.directory, plan, &attachments)?;
    directory.save(false)?;
    print_warnings(&warnings);
    for host in &directory.plan.hosts {
        print_stderr(&format!("wrote {}", directory.host_bundle(&host.name).display()));
    }
    let operator = directory.client_bundle(OPERATOR);
    print_stderr(&format!(
        "wrote {}\n\
         Anyone who has {} controls the cluster. Keep it off the hosts, and back it up.\n\
         Copy each host's bundle to that host, and run there: metactl install BUNDLE{}\n\
         On this machine, run: metactl install {}",
        operator.display(),
        directory.authority().display(),
        if directory.plan.has_own_etcd() { " --etcd FILE" } else { "" },
        quote_path(&operator),
    ));
    Ok(())
}

/// Returns the replicas' settings for the key prefix and for an existing etcd, after checking them as a replica does.
fn etcd_settings(
    args: &InitArgs,
    attachments: &mut Attachments,
    warnings: &mut Vec<String>,
) -> Result<Table, Failure> {
    let files: [(&str, &str, &Option<PathBuf>); 4] = [
        ("etcd-tls-ca", "etcd-ca.pem", &args.etcd_tls_ca),
        ("etcd-tls-certificate", "etcd.pem", &args.etcd_tls_certificate),
        ("etcd-tls-key", "etcd.key", &args.etcd_tls_key),
        ("etcd-password-file", "etcd-password", &args.etcd_password_file),
    ];
    let files =
        || files.into_iter().filter_map(|(setting, name, path)| Some((setting, name, path.as_ref()?)));
    let is_existing = !args.etcd_endpoints.is_empty();
    // The check needs some endpoint, and connects to none.
    let endpoints =
        if is_existing { args.etcd_endpoints.join(",") } else { "http://127.0.0.1:2379".to_owned() };
    let mut flags = Flags::default();
    flags.values.insert("etcd-endpoints", endpoints);
    flags.values.extend(args.prefix.clone().map(|prefix| ("prefix", prefix)));
    flags.values.extend(args.etcd_user.clone().map(|user| ("etcd-user", user)));
    flags.values.extend(files().map(|(setting, _, path)| (setting, path.display().to_string())));
    let config = config::load(&flags, []).config.map_err(|problems| usage_error(problems.to_string()))?;
    let mut settings = Table::new();
    settings.extend(args.prefix.as_ref().map(|_| ("prefix".to_owned(), config.prefix.into())));
    settings.extend(args.etcd_user.as_deref().map(|user| ("etcd-user".to_owned(), clean(user).into())));
    for (setting, name, path) in files() {
        attachments
            .push((name, if setting == "etcd-tls-ca" { files::read_ca(path)? } else { files::read(path)? }));
        settings.insert(setting.to_owned(), installed_path(name).into());
    }
    if let (true, StoreConfig::Etcd { endpoints }) = (is_existing, config.store) {
        settings.insert("etcd-endpoints".to_owned(), endpoints.join(",").into());
        warnings.push("turn on compaction in the existing etcd: see docs/deploy/etcd.md".to_owned());
        if config.etcd_tls.is_none() {
            warnings.push("etcd has no TLS, so anyone who reaches it controls the cluster".to_owned());
        }
    }
    Ok(settings)
}

/// Returns the datanodes' variables for the bucket. `metactl install` tests them against the S3 server.
fn storage_settings(
    args: &InitArgs,
    attachments: &mut Attachments,
    warnings: &mut Vec<String>,
) -> Result<Table, Failure> {
    let Some(storage) = &args.storage else { return Ok(Table::new()) };
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let flag_or = |flag: &Option<String>, names: [&str; 2]| {
        flag.clone().or_else(|| names.into_iter().find_map(variable)).map(|text| clean(&text).to_owned())
    };
    let endpoint = flag_or(&args.storage_endpoint, ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
    let is_url =
        |url: &str| ["http://", "https://"].iter().any(|it| url.to_ascii_lowercase().starts_with(it));
    if endpoint.as_deref().is_some_and(|url| !is_url(url) || url.contains('@')) {
        return Err(usage_error("--storage-endpoint: must be http[s]://HOST[:PORT]"));
    }
    let (key, secret) = (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY"));
    if key.is_some() != secret.is_some() {
        return Err(usage_error("set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or neither"));
    }
    if key.is_some() && variable("AWS_SESSION_TOKEN").is_some() {
        return Err(usage_error(
            "AWS_SESSION_TOKEN is set, so the access key would expire while the datanodes use it",
        )
        .with_advice(
            "Set a permanent key without that variable. Or unset all three, to use the machines' role.",
        ));
    }
    if key.is_none() {
        warnings.push(
            "AWS_ACCESS_KEY_ID is not set, so the datanodes need a role of their machines on AWS. To use a key, set it \
             and AWS_SECRET_ACCESS_KEY under [datanode] in cluster.toml, and run `metactl host update`"
                .to_owned(),
        );
    }
    let ca = variable("AWS_CA_BUNDLE");
    if let Some(path) = &ca {
        attachments.push(("storage-ca.pem", files::read_ca(Path::new(path))?));
    }
    let variables = [
        ("DATANODE_STORAGE", Some(parse_bucket(storage).map_err(usage_error)?)),
        ("DATANODE_STORAGE_ENDPOINT", endpoint),
        ("DATANODE_STORAGE_REGION", flag_or(&args.storage_region, ["AWS_REGION", "AWS_DEFAULT_REGION"])),
        ("AWS_ACCESS_KEY_ID", key.map(|it| it.trim().to_owned())),
        ("AWS_SECRET_ACCESS_KEY", secret.map(|it| it.trim().to_owned())),
        ("AWS_CA_BUNDLE", ca.map(|_| installed_path("storage-ca.pem"))),
    ];
    Ok(variables.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.into()))).collect())
}

/// Checks the form of a bucket's URL. The error does not repeat the text, which may contain a secret.
fn parse_bucket(text: &str) -> Result<String, &'static str> {
    const RULE: &str =
        "--storage: must be s3://BUCKET/PREFIX, without credentials. Pass the server as --storage-endpoint";
    let (scheme, rest) = clean(text).split_once("://").ok_or(RULE)?;
    let bucket = rest.split('/').next().unwrap_or_default();
    let is_bucket = bucket.len() >= 3 && address::is_name(bucket);
    match scheme.eq_ignore_ascii_case("s3") && is_bucket && !rest.contains(['@', '?', '#']) {
        true => Ok(format!("s3://{rest}")),
        false => Err(RULE),
    }
}
