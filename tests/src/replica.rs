//! One metasrv, and what can be asked of it from outside.

use std::path::Path;
use std::time::Duration;

use metasrv_proto::admin::admin_client::AdminClient;
use metasrv_proto::admin::operations_client::OperationsClient;
use metasrv_proto::admin::{GetStatusRequest, GetStatusResponse};
use metasrv_proto::meta::heartbeat_client::HeartbeatClient;
use metasrv_proto::meta::{AskLeaderRequest, AskLeaderResponse, RequestHeader};
use tonic::transport::{Channel, Endpoint};

use crate::binaries::Programs;
use crate::http::{self, Reply};
use crate::place::Place;
use crate::ports::free_port;
use crate::process::Process;
use crate::wait::eventually;

/// Large enough for the answers about the largest nodes that the tests make.
const MESSAGE_LIMIT: usize = 64 << 20;

/// A metasrv: its ports stay the same when its process is started again.
pub struct Replica {
    /// Its name in the cluster.
    pub name: String,
    /// Where its gRPC service is.
    pub grpc_port: u16,
    /// Where its HTTP service is.
    pub http_port: u16,
    /// Its process, while it runs.
    pub process: Option<Process>,
    /// What it is started from the next time.
    pub programs: Programs,
    /// Time limit of [`Replica::status`] and [`Replica::ask_leader`].
    pub call_timeout: Duration,
    /// The setting `unnamed-storage` for the next start. By default, test datanodes without a storage id share one.
    pub unnamed_storage: Option<String>,
    /// What comes after `metasrv serve --name … --grpc-addr … --http-addr …`.
    arguments: Vec<String>,
    place: Place,
    channel: Channel,
}

impl Replica {
    /// A replica that is not started yet.
    pub fn new(name: &str, arguments: Vec<String>) -> Replica {
        Replica::new_at(Place::here(), name, arguments)
    }

    /// A replica at this place that is not started yet.
    pub fn new_at(place: Place, name: &str, arguments: Vec<String>) -> Replica {
        let grpc_port = free_port();
        Replica {
            name: name.to_owned(),
            grpc_port,
            http_port: free_port(),
            process: None,
            programs: Programs::default(),
            call_timeout: Duration::from_secs(2),
            unnamed_storage: Some("unnamed".to_owned()),
            arguments,
            channel: channel(&format!("{}:{grpc_port}", place.host)),
            place,
        }
    }

    /// Its gRPC address, as clients name it.
    pub fn addr(&self) -> String {
        format!("{}:{}", self.place.host, self.grpc_port)
    }

    /// Its HTTP address.
    pub fn http_addr(&self) -> String {
        format!("{}:{}", self.place.host, self.http_port)
    }

    /// Starts its process, again or for the first time.
    pub fn start(&mut self, directory: &Path) {
        let mut arguments = vec![
            "serve".to_owned(),
            "--name".to_owned(),
            self.name.clone(),
            "--grpc-addr".to_owned(),
            self.addr(),
            "--http-addr".to_owned(),
            self.http_addr(),
        ];
        arguments.extend(self.arguments.iter().cloned());
        let namespace = self.place.namespace.as_deref();
        // Releases that lack these settings ignore their variables, but refuse their flags.
        let plaintext = (!metasrv_settings::address::is_loopback(&self.place.host))
            .then(|| ("METASRV_ALLOW_PLAINTEXT".to_owned(), "true".to_owned()));
        let unnamed = self.unnamed_storage.clone().map(|id| ("METASRV_UNNAMED_STORAGE".to_owned(), id));
        let (variables, program) =
            (&Vec::from_iter(plaintext.into_iter().chain(unnamed)), self.programs.path("metasrv"));
        self.process =
            Some(Process::start_with(namespace, variables, &self.name, &program, arguments, directory));
    }

    /// Changes the value of one of its flags, for the next start.
    pub fn set_flag(&mut self, flag: &str, value: &str) {
        let at = self.arguments.iter().position(|argument| argument == flag).expect("the flag is set");
        self.arguments[at + 1] = value.to_owned();
    }

    /// Its running process. Panics where there is none.
    pub fn process(&self) -> &Process {
        self.process.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name))
    }

    /// Kills it as a power failure would.
    pub fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }

    /// Asks it to end, and waits for that.
    pub async fn terminate(&mut self, limit: Duration) -> std::process::ExitStatus {
        let process = self.process.take().unwrap_or_else(|| panic!("{} does not run", self.name));
        process.terminate(limit).await
    }

    /// Waits until it answers.
    pub async fn answers(&self) {
        let what = format!("{} answers", self.name);
        eventually(Duration::from_secs(20), &what, async || self.status().await).await;
    }

    /// What it says of itself.
    pub async fn status(&self) -> Result<GetStatusResponse, tonic::Status> {
        let mut request = tonic::Request::new(GetStatusRequest::default());
        request.set_timeout(self.call_timeout);
        self.admin().get_status(request).await.map(tonic::Response::into_inner)
    }

    /// Asks it for the leader, as a datanode does.
    pub async fn ask_leader(&self) -> Result<AskLeaderResponse, tonic::Status> {
        let header = RequestHeader { protocol_version: 1, member_id: 1, ..RequestHeader::default() };
        let mut request =
            tonic::Request::new(AskLeaderRequest { header: Some(header), ..Default::default() });
        request.set_timeout(self.call_timeout);
        self.heartbeat().ask_leader(request).await.map(tonic::Response::into_inner)
    }

    /// The bare generated client of the admin service.
    pub fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_LIMIT)
    }

    /// The bare generated client of the operators' service.
    pub fn operations(&self) -> OperationsClient<Channel> {
        OperationsClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_LIMIT)
    }

    /// The bare generated client of the heartbeat service.
    pub fn heartbeat(&self) -> HeartbeatClient<Channel> {
        HeartbeatClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_LIMIT)
    }

    /// Makes it suffer a fault for so long; it must have been started with `--fault-injection`.
    pub async fn suffer(&self, fault: &str, duration: Duration) {
        let path = format!("/faults/{fault}?ms={}", duration.as_millis());
        let reply = http::post(&self.http_addr(), &path, "").await;
        assert!(reply.as_ref().is_ok_and(|reply| reply.status == 200), "{path}: {reply:?}");
    }

    /// Sends a GET request to the replica's HTTP port. Fails if no response arrives.
    pub async fn http(&self, path: &str) -> Result<Reply, String> {
        http::get(&self.http_addr(), path).await
    }

    /// Returns the text of `/metrics`. Fails if no response arrives.
    pub async fn metrics(&self) -> Result<String, String> {
        Ok(self.http("/metrics").await?.body)
    }

    /// The value of a metric: the sum over its labels. An error where it is not there.
    pub async fn metric(&self, name: &str) -> Result<f64, String> {
        let page = self.metrics().await?;
        let values: Vec<f64> = page
            .lines()
            .filter_map(|line| line.strip_prefix(name))
            .filter(|rest| rest.starts_with(' ') || rest.starts_with('{'))
            .filter_map(|rest| rest.rsplit(' ').next()?.parse().ok())
            .collect();
        if values.is_empty() { Err(format!("there is no metric {name}")) } else { Ok(values.iter().sum()) }
    }
}

/// A connection that is made when it is first used, and again after it was lost.
pub fn channel(addr: &str) -> Channel {
    Endpoint::from_shared(format!("http://{addr}"))
        .unwrap_or_else(|error| panic!("{addr} is no address: {error}"))
        .connect_timeout(Duration::from_secs(2))
        .tcp_nodelay(true)
        .connect_lazy()
}
