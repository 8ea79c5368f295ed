//! `datanode health`: probes the datanode on this machine, for health checks in images without a shell.
//!
//! The probe is the standard gRPC health check, so any gRPC prober can replace this command. The result does
//! not depend on whether regions are writable, because a restart gives a node no lease. `-v` prints the
//! number of writable regions.
//!
//! The probe fails during an outage of the storage. A restart does not fix that either, so a liveness probe
//! should pass `--live`. With `--ready` the probe also fails until a new process has shown that it can serve and has
//! loaded its first followers, so that a rolling restart waits for it. It also fails while the datanode has another
//! storage than its regions.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use clap::Args;
use metasrv_client::{ConnectionFault, root_cause};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{DatanodeStatusRequest, DatanodeStatusResponse};
use metasrv_settings::{address, value};
use metasrv_tls::{DeferredClose, Dialer};
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::flags::{ProbeFlags, Reader};
use super::tls::DatanodeTls;

/// The flags of `datanode health`.
#[derive(Args)]
pub struct HealthOptions {
    /// Time to wait for the response
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = value::duration)]
    timeout: Duration,
    /// Also print how many regions and followers are open, and which regions accept writes without a lease
    /// because metasrv is unreachable
    #[arg(long, short)]
    verbose: bool,
    /// Succeed even during an outage of the storage. Use this for a liveness probe, so that a storage outage
    /// does not get the datanode restarted
    #[arg(long)]
    live: bool,
    /// Also fail until a new process has passed a storage check, metasrv has reached its port, and it has loaded its
    /// followers (read-only copies of regions), or if it came back with another storage. Use this for a readiness
    /// probe, so that a rolling restart waits for those followers, and stops at a mistyped setting
    #[arg(long)]
    ready: bool,
    #[command(flatten)]
    flags: ProbeFlags,
}

/// Probes the datanode once. Returns the text to print, which is empty without `--verbose`.
///
/// # Errors
/// The reason why the datanode is unhealthy or unreachable.
pub async fn probe(options: &HealthOptions) -> Result<String, String> {
    let (grpc_addr, dialer) = read_target(options)?;
    let addr = local_address(grpc_addr);
    let answer = async {
        let endpoint = Endpoint::from_shared(format!("{}://{addr}", dialer.scheme()));
        let endpoint = endpoint.map_err(|error| error.to_string())?;
        let channel = dialer
            .connected(&endpoint, &DeferredClose::default())
            .await
            .map_err(|error| root_cause(&error))?;
        let request = HealthCheckRequest { service: String::new() };
        let answer = HealthClient::new(channel.clone()).check(request).await;
        let health = answer.map_err(|status| status.message().to_owned())?.into_inner().status();
        if options.live && !options.verbose && !options.ready {
            return Ok::<_, String>((health, DatanodeStatusResponse::default()));
        }
        match KeyValueClient::new(channel).status(DatanodeStatusRequest {}).await {
            Ok(status) => Ok((health, status.into_inner())),
            Err(_) if !options.verbose && !options.ready => Ok((health, DatanodeStatusResponse::default())),
            Err(status) => Err(format!("the status request failed: {}", status.message())),
        }
    };
    match tokio::time::timeout(options.timeout, answer).await {
        Ok(Ok((_, status))) if !options.live && !status.storage_outage.is_empty() => {
            Err(format!("{addr} cannot read or write its regions: {}", status.storage_outage))
        }
        Ok(Ok((_, status))) if options.ready && status.storage_changed => Err(format!(
            "{addr} has another storage than before, and regions are left on the former one. Check --storage or \
             --shared. `metactl status` names both storages. If the new one is a restored copy, start the other \
             datanodes on it too, and run `metactl recover` [storage_changed]"
        )),
        Ok(Ok((_, status))) if options.ready && !status.not_ready.is_empty() => {
            Err(format!("{addr} is warming up, and is not ready because {}", status.not_ready))
        }
        Ok(Ok((_, status))) if options.ready && status.warming_up => Err(format!(
            "{addr} is warming up: {} of {} followers loaded. The datanode is ready once metasrv has \
             assigned its followers and they have loaded, or after --warm-up-limit. A quarantined follower \
             does not load; `metactl status` names it",
            status.followers_warm, status.followers
        )),
        Ok(Ok((ServingStatus::Serving, status))) => {
            Ok(if options.verbose { describe(&status) } else { String::new() })
        }
        Ok(Ok((other, _))) => Err(format!("{addr} reports the health status {}", other.as_str_name())),
        Ok(Err(why)) => Err(explain_failure(&dialer, addr, &why).await),
        Err(_) => Err(format!(
            "{addr} did not respond within {}. Check whether the datanode is paused or overloaded",
            value::format_duration(options.timeout)
        )),
    }
}

/// Describes a failed health check. Prefers the cause that a probe finds to the transport error `why`.
async fn explain_failure(dialer: &Dialer, addr: SocketAddr, why: &str) -> String {
    let fault = ConnectionFault::probe(dialer, &addr.to_string()).await;
    let cure = match &fault {
        None | Some(ConnectionFault::Refused | ConnectionFault::OtherProtocol(_)) => {
            "Check that the datanode is running, and that this is its --grpc-addr"
        }
        Some(_) => "Pass the same --advertise-addr and --tls- flags as to `datanode run`",
    };
    format!("{addr}: {}. {cure}", fault.map_or_else(|| why.to_owned(), |fault| fault.to_string()))
}

/// Formats the output of `--verbose`.
fn describe(status: &DatanodeStatusResponse) -> String {
    let DatanodeStatusResponse { node_id, open_regions, writable_regions, .. } = status;
    let regions = counted(*open_regions, "region");
    let mut text = format!("datanode {node_id} serves {regions}, {writable_regions} of them writable\n");
    if status.regions_past_lease > 0 {
        let named: Vec<String> = status.region_ids_past_lease.iter().map(u64::to_string).collect();
        let more = if status.regions_past_lease > count(&named) { " and more" } else { "" };
        text.push_str(&format!(
            "writing to {} without a lease, because metasrv is unreachable and the storage rejects older \
             writers: {}{more}\n",
            counted(status.regions_past_lease, "region"),
            named.join(", ")
        ));
    }
    let DatanodeStatusResponse { followers, followers_warm, region_loads, .. } = status;
    if *followers > 0 || *region_loads > 0 || status.warming_up {
        let warming = if status.warming_up { "; warming up" } else { "" };
        text.push_str(&format!(
            "{}, {followers_warm} of them warm; {} since the start{warming}\n",
            counted(*followers, "follower"),
            counted(*region_loads, "region load")
        ));
    }
    if !status.storage_outage.is_empty() {
        text.push_str(&format!("{}\n", status.storage_outage));
    }
    text
}

fn counted(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn count(named: &[String]) -> u64 {
    u64::try_from(named.len()).unwrap_or(u64::MAX)
}

/// Returns the datanode's listen address and a dialer for it, from the datanode's own settings. TLS expects
/// the advertised host name, because the certificate is issued for that.
fn read_target(options: &HealthOptions) -> Result<(SocketAddr, Dialer), String> {
    let mut reader = Reader::new(&options.flags.0, std::env::vars_os());
    let grpc_addr = reader.get("grpc-addr", |text| address::to_listen_on(text, 4001));
    let secure = DatanodeTls::read(&mut reader, None);
    let Some(grpc_addr) = grpc_addr.filter(|_| reader.problems.is_empty()) else {
        return Err(reader.problems.join("\n"));
    };
    let reached = reader.text("advertise-addr").unwrap_or_else(|| grpc_addr.to_string());
    let host = reached.rsplit_once(':').map_or(reached.as_str(), |(host, _)| host);
    let tls = secure.client.filter(|_| secure.server.is_some()).map(|tls| tls.expecting(host));
    Ok((grpc_addr, Dialer::default().secured(tls)))
}

/// Returns the address at which a local process reaches a listener that is bound to `addr`.
fn local_address(addr: SocketAddr) -> SocketAddr {
    let ip = match addr.ip() {
        // Use IPv4 loopback for [::] too, because many containers have IPv6 disabled and lack ::1.
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, addr.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_and_loads_are_described_only_if_there_are_any() {
        let mut status = DatanodeStatusResponse { node_id: 1, ..Default::default() };
        assert_eq!(describe(&status).lines().count(), 1);
        (status.followers, status.followers_warm, status.region_loads, status.warming_up) = (3, 2, 5, true);
        let line = "3 followers, 2 of them warm; 5 region loads since the start; warming up";
        assert_eq!(describe(&status).lines().nth(1), Some(line));
    }

    #[test]
    fn every_address_is_asked_by_way_of_loopback() {
        let asked = |addr: &str| local_address(addr.parse().unwrap()).to_string();
        assert_eq!(asked("0.0.0.0:4001"), "127.0.0.1:4001");
        assert_eq!(asked("[::]:4001"), "127.0.0.1:4001");
        assert_eq!(asked("127.0.0.7:1"), "127.0.0.7:1");
    }
}
