//! Real S3 servers from conda-forge, which `make s3` installs. Clients get an explicit local endpoint and made-up keys.

use std::path::{Path, PathBuf};
use std::time::Duration;

use datanode_object::Location;
use datanode_object::object_store::ClientOptions;
use datanode_object::object_store::aws::{AwsAuthorizer, AwsCredential};
use datanode_object::object_store::client::{HttpConnector as _, HttpRequestBody, ReqwestConnector};
use futures_util::TryStreamExt as _;

use crate::binaries::target_directory;
use crate::ports::free_port;
use crate::process::Process;
use crate::wait::eventually;

/// The bucket that each server has.
pub const BUCKET: &str = "metasrv-test";

/// Made-up keys, in the format that Garage demands.
pub const ACCESS_KEY: &str = "GK00000000000000000000beef";
/// See [`ACCESS_KEY`].
pub const SECRET_KEY: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2";

const REGION: &str = "us-east-1";

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Environment variables.
pub type Environment = Vec<(String, String)>;

fn program(name: &str) -> PathBuf {
    target_directory().join("s3/bin").join(name)
}

/// Checks that the S3 servers are installed.
///
/// # Errors
/// A server is missing. The message names the command that installs it.
pub fn check_installed() -> Result<(), String> {
    let is_installed = program("minio").exists() && program("garage").exists();
    is_installed.then_some(()).ok_or_else(|| "no S3 server is installed; run `make s3`".to_owned())
}

/// Returns whether a test that needs an S3 server must be skipped. See [`crate::skip`].
pub fn is_missing() -> bool {
    crate::skip::unless(check_installed())
}

fn owned<const N: usize>(variables: [(&str, &str); N]) -> Environment {
    variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The variables that put a datanode on a prefix of [`BUCKET`] at this endpoint.
pub fn datanode_environment(endpoint: &str, prefix: &str) -> Environment {
    owned([
        ("DATANODE_STORAGE", &format!("s3://{BUCKET}/{prefix}")),
        ("DATANODE_STORAGE_ENDPOINT", endpoint),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
    ])
}

/// The same for a storage in this process.
pub fn location(endpoint: &str, prefix: &str) -> Location {
    let location =
        format!("s3://{BUCKET}/{prefix}").parse::<Location>().and_then(|it| it.with_endpoint(endpoint));
    location.expect("a valid location").with_variables(datanode_environment(endpoint, prefix))
}

/// A MinIO server with an empty bucket. It is killed on drop.
pub struct S3Server {
    port: u16,
    directory: PathBuf,
    process: Option<Process>,
}

impl S3Server {
    /// Starts a server on the loopback address, with its files below `directory`.
    pub async fn start(directory: &Path) -> S3Server {
        let mut server = S3Server { port: free_port(), directory: directory.to_owned(), process: None };
        server.restart().await;
        server
    }

    /// Kills the server if it runs, starts it on the same files, and waits until it has the bucket.
    pub async fn restart(&mut self) {
        self.kill();
        let environment = owned([
            ("MINIO_ROOT_USER", ACCESS_KEY),
            ("MINIO_ROOT_PASSWORD", SECRET_KEY),
            ("MINIO_UPDATE", "off"),
            ("MINIO_BROWSER", "off"),
            // Lets it use a directory on the root file system.
            ("MINIO_CI_CD", "on"),
        ]);
        let arguments = [
            "server",
            "--quiet",
            "--certs-dir",
            "minio-certificates",
            "--address",
            &self.addr(),
            "minio-data",
        ];
        self.process = Some(Process::start_with(
            None,
            &environment,
            "minio",
            &program("minio"),
            arguments,
            &self.directory,
        ));
        eventually(START_TIMEOUT, "the S3 server has its bucket", async || self.create_bucket().await).await;
    }

    async fn create_bucket(&self) -> Result<(), String> {
        // Building a store also installs the TLS provider that the HTTP client needs.
        location(&self.endpoint(), "").store().map_err(|error| error.to_string())?;
        let options = ClientOptions::new().with_allow_http(true).with_no_system_certificates(true);
        let client = ReqwestConnector::default().connect(&options).map_err(|error| error.to_string())?;
        let request =
            hyper::Request::put(format!("{}/{BUCKET}", self.endpoint())).body(HttpRequestBody::empty());
        let mut request = request.map_err(|error| error.to_string())?;
        let keys =
            AwsCredential { key_id: ACCESS_KEY.to_owned(), secret_key: SECRET_KEY.to_owned(), token: None };
        AwsAuthorizer::new(&keys, "s3", REGION)
            .try_authorize(&mut request, None)
            .map_err(|error| error.to_string())?;
        // 409: the bucket is there from before a restart.
        match client.execute(request).await.map_err(|error| error.to_string())?.status().as_u16() {
            200 | 409 => Ok(()),
            status => Err(format!("status {status}")),
        }
    }

    /// Kills the server. Its files stay.
    pub fn kill(&mut self) {
        self.process.take().into_iter().for_each(Process::kill);
    }

    /// The running process.
    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("the S3 server runs")
    }

    /// `host:port`.
    pub fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The URL.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.addr())
    }

    /// Returns the bytes of all objects below a prefix.
    pub async fn stored_bytes(&self, prefix: &str) -> u64 {
        let store = location(&self.endpoint(), prefix).store().expect("a client");
        store.list(None).try_fold(0, async |sum, object| Ok(sum + object.size)).await.expect("a listing")
    }
}

/// Starts Garage, which accepts conditional writes and ignores their conditions. Returns it with its endpoint.
pub async fn start_garage(directory: &Path) -> (Process, String) {
    let (rpc, api) = (free_port(), free_port());
    let configuration = format!(
        "metadata_dir = \"garage-meta\"\ndata_dir = \"garage-data\"\ndb_engine = \"sqlite\"\nreplication_factor = 1\n\
         rpc_bind_addr = \"127.0.0.1:{rpc}\"\nrpc_public_addr = \"127.0.0.1:{rpc}\"\nrpc_secret = \"{SECRET_KEY}\"\n\
         [s3_api]\ns3_region = \"{REGION}\"\napi_bind_addr = \"127.0.0.1:{api}\"\n"
    );
    std::fs::write(directory.join("garage.toml"), configuration).expect("the directory is writable");
    let process = Process::start("garage", &program("garage"), ["-c", "garage.toml", "server"], directory);
    let garage = async |line: &str| {
        let mut command = tokio::process::Command::new(program("garage"));
        let output =
            command.current_dir(directory).args(["-c", "garage.toml"]).args(line.split(' ')).output().await;
        let output = output.map_err(|error| error.to_string())?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    };
    let node = eventually(START_TIMEOUT, "Garage has an id", async || garage("node id --quiet").await).await;
    let node = node.split('@').next().unwrap_or_default();
    let setup = [
        format!("layout assign -z local -c 1G {node}"),
        "layout apply --version 1".to_owned(),
        format!("bucket create {BUCKET}"),
        format!("key import --yes {ACCESS_KEY} {SECRET_KEY}"),
        format!("bucket allow --read --write {BUCKET} --key {ACCESS_KEY}"),
    ];
    for line in setup {
        eventually(START_TIMEOUT, &line, async || garage(&line).await).await;
    }
    (process, format!("http://127.0.0.1:{api}"))
}
