//! Real S3 servers from conda-forge, which `make s3` installs. Clients get an explicit local endpoint and made-up keys.

use std::path::{Path, PathBuf};
use std::time::Duration;

use datanode_object::Location;
use datanode_object::object_store::aws::{AwsAuthorizer, AwsCredential};
use datanode_object::object_store::client::{HttpConnector as _, HttpRequestBody, ReqwestConnector};
use datanode_object::object_store::{ClientOptions, ObjectStoreExt as _};
use futures_util::{StreamExt as _, TryStreamExt as _};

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
    let is_installed = ["minio", "garage", "weed"].into_iter().all(|name| program(name).exists());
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

/// Replaces the objects below the prefix `to` with those below `from`. With an unused `from`, only deletes.
pub async fn replace_prefix(endpoint: &str, from: &str, to: &str) {
    let [from, to] = [from, to].map(|prefix| location(endpoint, prefix).store().expect("a client"));
    let old = to.list(None).map_ok(|object| object.location).boxed();
    to.delete_stream(old).try_collect::<Vec<_>>().await.expect("the objects are deleted");
    let copy = async |object: datanode_object::object_store::ObjectMeta| {
        to.put(&object.location, from.get(&object.location).await?.bytes().await?.into()).await.map(drop)
    };
    from.list(None).try_for_each_concurrent(16, copy).await.expect("the objects are copied");
}

/// A SeaweedFS server with an empty bucket, which syncs each write. It is killed on drop.
pub struct SeaweedFs {
    /// The URL of its S3 gateway.
    pub endpoint: String,
    process: Option<Process>,
    /// The files that the server creates outside its directory.
    sockets: Vec<String>,
}

impl SeaweedFs {
    /// Starts a server on the loopback address, with its files below `directory`.
    pub async fn start(directory: &Path) -> SeaweedFs {
        let keys = serde_json::json!([{ "accessKey": ACCESS_KEY, "secretKey": SECRET_KEY }]);
        let identity = serde_json::json!({ "name": "test", "credentials": keys, "actions": ["Admin", "Read", "Write", "List"] });
        let identities = serde_json::json!({ "identities": [identity] }).to_string();
        std::fs::write(directory.join("s3.json"), identities).expect("the directory is writable");
        let ports = ["master", "volume", "filer", "s3"].map(|part| (part, free_port(), free_port()));
        let mut line = "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none \
            -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=64MiB -filer.localSocket=filer.sock \
            -s3 -s3.port.iceberg=0 -s3.config=s3.json -s3.localSocket=s3.sock"
            .to_owned();
        line.extend(ports.map(|(part, http, grpc)| format!(" -{part}.port={http} -{part}.port.grpc={grpc}")));
        let server = SeaweedFs {
            endpoint: format!("http://127.0.0.1:{}", ports[3].1),
            process: Some(Process::start("seaweedfs", &program("weed"), line.split(' '), directory)),
            sockets: ports.map(|(part, _, grpc)| format!("/tmp/seaweedfs-{part}-grpc-{grpc}.sock")).into(),
        };
        eventually(START_TIMEOUT, "SeaweedFS listens", async || {
            std::net::TcpStream::connect(("127.0.0.1", ports[3].1))
        })
        .await;
        let script = format!(
            "s3.bucket.create -name {BUCKET}\nfs.configure -locationPrefix=/buckets/{BUCKET}/ -fsync -apply\n"
        );
        std::fs::write(directory.join("setup"), script).expect("the directory is writable");
        eventually(START_TIMEOUT, "SeaweedFS syncs its bucket", async || {
            let mut shell = tokio::process::Command::new(program("weed"));
            shell
                .args(["shell", &format!("-master=127.0.0.1:{}.{}", ports[0].1, ports[0].2)])
                .current_dir(directory);
            let script = std::fs::File::open(directory.join("setup")).map_err(|error| error.to_string())?;
            let output = shell.env("HOME", directory).stdin(script).kill_on_drop(true).output().await;
            let printed =
                String::from_utf8_lossy(&output.map_err(|error| error.to_string())?.stdout).replace(' ', "");
            if printed.contains("\"fsync\":true") { Ok(()) } else { Err(printed) }
        })
        .await;
        server
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        self.process.take().into_iter().for_each(Process::kill);
        // A socket is missing if the server did not start.
        self.sockets.iter().for_each(|socket| drop(std::fs::remove_file(socket)));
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
