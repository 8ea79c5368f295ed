//! Where the bucket is, and how to build its client.

use std::fmt;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, S3ConditionalPut};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};

use crate::credentials::{self, NamedProvider, Source, Variables};
use crate::error::Error;
use crate::file_store::FileStore;

const FORMS: &str = "must be s3://BUCKET/PREFIX or file:///DIR";

/// The variables that can give the endpoint and the region. The first one that is set applies.
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
const REGION_VARIABLES: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];

/// A bucket and a prefix, parsed from `s3://BUCKET/PREFIX` or `file:///DIR`.
///
/// The S3 client takes its keys from the usual `AWS_` variables. No error and no `Debug` output contains them.
#[derive(Clone)]
pub struct Location {
    kind: Kind,
    endpoint: Option<String>,
    region: Option<String>,
    variables: Option<Vec<(String, String)>>,
}

#[derive(Clone)]
enum Kind {
    S3 { bucket: String, prefix: Path },
    Directory(PathBuf),
    Custom(Arc<dyn ObjectStore>),
}

fn invalid<T>(message: impl Into<String>) -> Result<T, Error> {
    Err(Error::Invalid(message.into()))
}

impl FromStr for Location {
    type Err = Error;

    /// The errors do not repeat the text, which may contain a secret.
    fn from_str(text: &str) -> Result<Location, Error> {
        let Some((scheme, rest)) = text.trim().split_once("://") else { return invalid(FORMS) };
        let kind = match scheme.to_ascii_lowercase().as_str() {
            "file" if rest.starts_with('/') => Kind::Directory(rest.into()),
            "file" => return invalid("needs an absolute path, with three slashes: file:///DIR"),
            "s3" if rest.contains(['@', '?', '#']) => {
                return invalid(
                    "must not contain credentials or parameters. Set AWS_ACCESS_KEY_ID and \
                     AWS_SECRET_ACCESS_KEY, and use --storage-endpoint",
                );
            }
            "s3" => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
                if !(3..=255).contains(&bucket.len()) || !bucket.bytes().all(is_valid) {
                    return invalid(format!(
                        "{FORMS}. A bucket name has at least 3 letters, digits, dots or hyphens. Pass the \
                         server with --storage-endpoint"
                    ));
                }
                match Path::parse(prefix) {
                    Ok(prefix) if prefix.as_ref().len() <= 512 => {
                        Kind::S3 { bucket: bucket.to_owned(), prefix }
                    }
                    _ => {
                        return invalid(
                            "the prefix must have at most 512 bytes, and no empty part, `.` or `..`",
                        );
                    }
                }
            }
            "http" | "https" => {
                return invalid(format!("{FORMS}. Pass the server's URL with --storage-endpoint"));
            }
            _ => return invalid(FORMS),
        };
        Ok(Location::new(kind))
    }
}

impl Location {
    fn new(kind: Kind) -> Location {
        Location { kind, endpoint: None, region: None, variables: None }
    }

    /// Uses a store that the caller has built. It must support [`PutMode`](object_store::PutMode) `Create` and `Update`, and user metadata.
    pub fn from_store(store: Arc<dyn ObjectStore>) -> Location {
        Location::new(Kind::Custom(store))
    }

    /// Sets the URL of an S3 server other than AWS. Overrides `AWS_ENDPOINT_URL`.
    ///
    /// # Errors
    /// The URL is not `http[s]://HOST[:PORT]`, or the location is not on S3.
    pub fn with_endpoint(self, url: &str) -> Result<Location, Error> {
        self.require_s3()?;
        Ok(Location { endpoint: Some(parse_endpoint(url)?), ..self })
    }

    /// Sets the bucket's region. Overrides `AWS_REGION`.
    ///
    /// # Errors
    /// The text is not the name of a region, or the location is not on S3.
    pub fn with_region(self, region: &str) -> Result<Location, Error> {
        self.require_s3()?;
        Ok(Location { region: Some(parse_region(region)?), ..self })
    }

    /// Reads the `AWS_` variables from this list, and none from the environment.
    #[must_use]
    pub fn with_variables(
        self,
        variables: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Location {
        Location {
            variables: Some(variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect()),
            ..self
        }
    }

    fn require_s3(&self) -> Result<(), Error> {
        if matches!(self.kind, Kind::S3 { .. }) {
            Ok(())
        } else {
            invalid("applies only to a storage of the form s3://BUCKET/PREFIX")
        }
    }

    pub(crate) fn is_directory(&self) -> bool {
        matches!(self.kind, Kind::Directory(_))
    }

    pub(crate) fn is_s3(&self) -> bool {
        matches!(self.kind, Kind::S3 { .. })
    }

    /// Returns whether this is a directory that does not exist. Building its client would create it.
    pub(crate) fn is_missing_directory(&self) -> bool {
        matches!(&self.kind, Kind::Directory(directory) if !directory.exists())
    }

    /// Returns the names of this place that do not depend on the machine. The last one is the most stable.
    ///
    /// The endpoint is left out, because machines reach one server under several names.
    pub(crate) fn places(&self) -> Vec<String> {
        match &self.kind {
            Kind::S3 { bucket, prefix } => vec![format!("s3://{bucket}/{prefix}")],
            Kind::Directory(directory) => {
                let path = directory.canonicalize().map(|path| format!("file://{}", path.display()));
                let inode = directory.metadata().map(|found| {
                    let born = found.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
                    format!("inode {} of {}", found.ino(), born.unwrap_or_default().as_nanos())
                });
                path.into_iter().chain(inode).collect()
            }
            Kind::Custom(_) => Vec::new(),
        }
    }

    /// Names the source of the S3 client's credentials.
    pub(crate) fn credential_source(&self) -> Option<&'static str> {
        credentials::source(&self.aws_variables(), false).ok().filter(|_| self.is_s3()).map(Source::name)
    }

    /// Returns a warning if requests leave this machine unencrypted.
    pub(crate) fn plaintext_warning(&self) -> Option<String> {
        let endpoint = self.effective_endpoint(&self.aws_variables()).ok()?.filter(|_| self.is_s3())?;
        let url = reqwest::Url::parse(&endpoint).ok().filter(|url| url.scheme() == "http")?;
        let host = url.host_str()?.trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        (!is_local).then(|| {
            format!("the endpoint {endpoint} is plain HTTP, so the network can read and change the data. Use https://")
        })
    }

    fn effective_endpoint(&self, variables: &Variables) -> Result<Option<String>, Error> {
        flag_or_variable(&self.endpoint, variables, &ENDPOINT_VARIABLES, parse_endpoint)
    }

    /// Builds the client. Sends no request.
    ///
    /// # Errors
    /// The variables are incomplete, or the directory cannot be used.
    pub fn store(&self) -> Result<Arc<dyn ObjectStore>, Error> {
        match &self.kind {
            Kind::Custom(store) => Ok(Arc::clone(store)),
            Kind::Directory(directory) => match FileStore::open(directory) {
                Ok(store) => Ok(Arc::new(store)),
                Err(error) => invalid(format!("the directory cannot be used: {error}")),
            },
            Kind::S3 { bucket, prefix } => {
                // Fails only if the program has already chosen a provider, which is then used.
                #[allow(deprecated, reason = "the workspace's Cargo.toml says why the provider is ring")]
                let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
                let builder = self.s3_builder()?.with_bucket_name(bucket);
                let source = credentials::source(&self.aws_variables(), false)?;
                let store = builder.clone().build().and_then(|store| {
                    if source == Source::Keys {
                        return Ok(store);
                    }
                    let provider = NamedProvider(source, Arc::clone(store.credentials()));
                    builder.with_credentials(Arc::new(provider)).build()
                });
                match store {
                    Ok(store) => Ok(Arc::new(PrefixStore::new(store, prefix.clone()))),
                    Err(error) => invalid(format!(
                        "the S3 client cannot be set up: {}. Check the AWS_ variables. HTTPS also needs CA certificates, or SSL_CERT_FILE",
                        crate::diagnosis::message(&error)
                    )),
                }
            }
        }
    }

    fn s3_builder(&self) -> Result<AmazonS3Builder, Error> {
        let mut variables = self.aws_variables();
        let endpoint = self.effective_endpoint(&variables)?;
        let region = flag_or_variable(&self.region, &variables, &REGION_VARIABLES, parse_region)?;
        variables
            .retain(|name, _| !ENDPOINT_VARIABLES.iter().chain(&REGION_VARIABLES).any(|known| known == name));
        credentials::source(&variables, endpoint.is_some())?;
        if let (Kind::S3 { bucket, .. }, Some(endpoint)) = (&self.kind, &endpoint)
            && let Some(server) =
                endpoint.strip_suffix(&format!("/{bucket}")).filter(|rest| !rest.ends_with('/'))
            && !variables.contains_key("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
        {
            return invalid(format!(
                "the endpoint ends with the bucket's name, which requests add again. Use {server}"
            ));
        }
        let mut builder = AmazonS3Builder::new().with_client_options(client_options(&variables)?);
        for (name, value) in variables {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        if let Some(region) = region {
            builder = builder.with_region(region);
        }
        if let Some(endpoint) = endpoint {
            if endpoint.starts_with("http://") {
                // A container without CA certificates can still use plain HTTP.
                builder = builder
                    .with_allow_http(true)
                    .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true");
            }
            builder = builder.with_endpoint(endpoint);
        }
        // `Bucket` sets the time limits, and its callers retry.
        let retry =
            RetryConfig { max_retries: 2, retry_timeout: Duration::from_secs(2), ..RetryConfig::default() };
        let builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "2h");
        Ok(builder.with_retry(retry).with_conditional_put(S3ConditionalPut::ETagMatch))
    }

    /// Returns the `AWS_` variables without the quotes and line ends that environment files leave.
    fn aws_variables(&self) -> Variables {
        let environment = || {
            std::env::vars_os()
                .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
                .collect()
        };
        let clean = |(name, value): (String, String)| {
            let value = value.trim();
            let value = ['"', '\'']
                .iter()
                .find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote))
                .unwrap_or(value);
            (name.starts_with("AWS_") && !value.is_empty()).then(|| (name, value.to_owned()))
        };
        self.variables.clone().unwrap_or_else(environment).into_iter().filter_map(clean).collect()
    }
}

fn flag_or_variable(
    flag: &Option<String>,
    variables: &Variables,
    names: &[&str],
    parse: fn(&str) -> Result<String, Error>,
) -> Result<Option<String>, Error> {
    match names.iter().find_map(|name| variables.get_key_value(*name)).filter(|_| flag.is_none()) {
        Some((name, value)) => {
            parse(value).map(Some).map_err(|error| Error::Invalid(format!("{name} {error}")))
        }
        None => Ok(flag.clone()),
    }
}

/// Adds the certificates of `AWS_CA_BUNDLE` to those of the system.
fn client_options(variables: &Variables) -> Result<ClientOptions, Error> {
    let Some(file) = variables.get("AWS_CA_BUNDLE") else { return Ok(ClientOptions::new()) };
    let pem = std::fs::read(file)
        .or_else(|error| invalid(format!("AWS_CA_BUNDLE: cannot read {file}: {error}")))?;
    match Certificate::from_pem_bundle(encoding_rs::UTF_8.decode(&pem).0.as_bytes()) {
        Ok(roots) if !roots.is_empty() => {
            Ok(roots.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate))
        }
        _ => invalid(format!("AWS_CA_BUNDLE: {file} has no certificate in PEM format")),
    }
}

fn parse_endpoint(text: &str) -> Result<String, Error> {
    let url = reqwest::Url::parse(text.trim()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let is_host =
        |host: &str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte));
    match url.filter(|url| url.host_str().is_some_and(is_host)) {
        None => invalid("must be a URL such as https://s3.example.com or http://127.0.0.1:9000"),
        Some(url)
            if !url.username().is_empty()
                || url.password().is_some()
                || url.query().is_some()
                || url.fragment().is_some() =>
        {
            invalid(
                "must not contain credentials or parameters. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            )
        }
        Some(url) => Ok(url.as_str().trim_end_matches('/').to_owned()),
    }
}

fn parse_region(text: &str) -> Result<String, Error> {
    let text = text.trim();
    let is_name = (1..=64).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_name { Ok(text.to_owned()) } else { invalid("must be the name of a region, such as eu-west-1") }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            Kind::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}")?,
            Kind::Directory(directory) => write!(f, "file://{}", directory.display())?,
            Kind::Custom(_) => f.write_str("a custom store")?,
        }
        self.endpoint.as_ref().map_or(Ok(()), |endpoint| write!(f, " at {endpoint}"))
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Location({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(variables: &[(&str, &str)]) -> Location {
        let location: Location = "s3://bucket/a".parse().unwrap();
        location.with_endpoint("http://127.0.0.1:1/").unwrap().with_variables(variables.iter().copied())
    }

    #[test]
    fn locations_are_parsed_as_people_write_them() {
        for (text, shown) in
            [("s3://abc", "s3://abc/"), (" S3://abc/x/y/\r", "s3://abc/x/y"), ("file:///a b", "file:///a b")]
        {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), shown);
        }
        for text in [
            "",
            "abc/x",
            "s3://",
            "s3://host:9000/abc",
            "s3://abc/x//y",
            "s3://abc/..",
            "file://dir",
            "gs://abc",
            "s3://k:hunter2@abc",
        ] {
            assert!(!text.parse::<Location>().unwrap_err().to_string().contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn an_endpoint_must_be_a_plain_url() {
        for url in [
            "minio:9000",
            "127.0.0.1:9000",
            "http://k:hunter2@minio",
            "http://minio?key=hunter2",
            "http://a{b}",
            "ftp://minio",
        ] {
            assert!(!local(&[]).with_endpoint(url).unwrap_err().to_string().contains("hunter2"), "{url}");
        }
    }

    #[test]
    fn an_endpoint_with_the_bucket_and_a_bad_ca_bundle_are_named() {
        let keys = [("AWS_ACCESS_KEY_ID", "made-up"), ("AWS_SECRET_ACCESS_KEY", "made-up")];
        let error = local(&keys).with_endpoint("http://127.0.0.1:1/bucket/").unwrap().store().unwrap_err();
        assert!(error.to_string().ends_with("Use http://127.0.0.1:1"), "{error}");
        assert!(local(&keys).with_endpoint("http://bucket").unwrap().store().is_ok());
        for file in ["/no/such/file", "/dev/null"] {
            let error = local(&[keys[0], keys[1], ("AWS_CA_BUNDLE", file)]).store().unwrap_err().to_string();
            assert!(error.starts_with("AWS_CA_BUNDLE") && error.contains(file), "{error}");
        }
    }

    #[test]
    fn only_plain_http_to_another_host_is_warned_of() {
        let warns = |url| local(&[]).with_endpoint(url).unwrap().plaintext_warning().is_some();
        assert!(["http://minio:9000", "http://192.0.2.1"].into_iter().all(warns));
        assert!(
            !["https://minio", "http://localhost:1", "http://127.0.0.2", "http://[::1]:1"]
                .into_iter()
                .any(warns)
        );
    }

    #[test]
    fn an_endpoint_needs_both_keys() {
        let (id, secret) = (("AWS_ACCESS_KEY_ID", "\"made-up\"\r"), ("AWS_SECRET_ACCESS_KEY", "hunter2"));
        for variables in [
            &[][..],
            &[id],
            &[secret],
            &[("AWS_ACCESS_KEY_ID", "a\nb"), secret],
            &[(id.0, ""), (secret.0, "")],
        ] {
            assert!(matches!(local(variables).s3_builder(), Err(Error::Invalid(_))), "{variables:?}");
        }
        let location = local(&[id, secret, ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:2")]);
        let builder = location.s3_builder().unwrap();
        assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::AccessKeyId).unwrap(), "made-up");
        assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::Endpoint).unwrap(), "http://127.0.0.1:1");
        assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint), None);
        assert!(location.store().is_ok() && !format!("{location:?}").contains("hunter2"));
    }
}
