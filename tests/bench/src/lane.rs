//! Measures the leader's cost of a renewal by datagram, against a UDP echo with the same socket code and the same load.
//!
//! Sixteen sockets send for all datanodes. Each renewal is a packet of its own, as it is when datanodes run on separate machines.
//! Only the flood of forged datagrams is sent in batches, which pass the kernel as one packet.

use std::io::IoSliceMut;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::udp_renewal::{BYTES, Datagram, Key, Kind};
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout};

use super::rate::{Rate, median};
use super::{Goal, Size, count, judge};
use metasrv_tests::figures::Figures;
use metasrv_tests::process::Process;

const SOCKETS: usize = 16;
const BATCH: usize = 32;

/// Times that a forged batch is sent before an answer is waited for: a forger waits for none. More would overflow a socket of the default size.
const FLOOD: usize = 4;

/// A server's process, and its address.
type Server<'a> = (&'a Process, &'a str);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    /// Valid renewals, one per packet.
    Single,
    /// [`FLOOD`] batches in which only the very last checksum is right; its answer says that all were read.
    Forged,
}

/// Returns the microseconds of processor time for one renewal.
pub async fn run(
    size: Size,
    ours: Server<'_>,
    echo: Server<'_>,
    mut nodes: Vec<(Datagram, Key)>,
    figures: &mut Figures,
) -> f64 {
    assert_eq!(nodes.len() as u64, size.nodes, "each node was offered the lane");
    println!("{} nodes renew by UDP from {SOCKETS} sockets, in turns with a bare echo:", size.nodes);
    let mut measure = async |server, load| measure(server, &mut nodes, load, size.round / 2).await;
    let mut rounds = Vec::new();
    for _ in 0..size.rounds {
        rounds.push((measure(echo, Load::Single).await, measure(ours, Load::Single).await));
    }
    let of = |value: fn(&(Rate, Rate)) -> f64| median(rounds.iter().map(value));
    figures.add("udp_echo_single_cpu_us", of(|pair| pair.0.cpu_us), "us");
    figures.add("lane_single_cpu_us", of(|pair| pair.1.cpu_us), "us");
    figures.add("udp_echo_single_rate", of(|pair| pair.0.per_second).round(), "1/s");
    figures.add("lane_single_rate", of(|pair| pair.1.per_second).round(), "1/s");
    let ratio = of(|pair| pair.1.per_second / pair.0.per_second);
    judge(figures, "lane_single_vs_udp_echo", ratio, "ratio", Goal::AtLeast(0.7));
    judge(figures, "lane_forged_cpu_us", measure(ours, Load::Forged).await.cpu_us, "us", Goal::AtMost(1.0));
    of(|pair| pair.1.cpu_us)
}

async fn measure(
    (server, addr): Server<'_>,
    nodes: &mut [(Datagram, Key)],
    load: Load,
    length: Duration,
) -> Rate {
    let (addr, cpu, began) = (addr.parse().expect("an address"), server.cpu_time(), Instant::now());
    let sockets =
        nodes.chunks_mut(nodes.len().div_ceil(SOCKETS)).map(|nodes| send(addr, nodes, load, began + length));
    let done = count(join_all(sockets).await.into_iter().map(|done| done.expect("UDP on loopback")).sum());
    let cpu_us = (server.cpu_time() - cpu).as_secs_f64() * 1e6 / done;
    Rate { per_second: done / began.elapsed().as_secs_f64(), cpu_us, ..Rate::default() }
}

/// Sends a batch whenever the last one is answered. Returns how many datagrams the server has handled.
async fn send(
    destination: SocketAddr,
    nodes: &mut [(Datagram, Key)],
    load: Load,
    until: Instant,
) -> std::io::Result<u64> {
    let socket = UdpSocket::bind("127.0.0.1:0").await?;
    let state = UdpSocketState::new((&socket).into())?;
    let (mut buffer, mut done) = ([[0; BYTES]; BATCH], 0);
    while done == 0 || Instant::now() < until {
        for batch in nodes.chunks_mut(BATCH) {
            let mut answered = if load == Load::Forged { batch.len() - 1 } else { 0 };
            for (at, (request, key)) in batch.iter_mut().enumerate() {
                (request.kind, request.sequence) = (Kind::Renewal, request.sequence + 1);
                buffer[at] = request.sign(key);
                buffer[at][BYTES - 1] ^= u8::from(at < answered);
            }
            let sent = &buffer[..batch.len()];
            let unanswered =
                std::iter::repeat_n(&sent[..answered], if load == Load::Forged { FLOOD - 1 } else { 0 });
            let at_once = if load == Load::Single { 1 } else { state.max_gso_segments() };
            for together in unanswered.chain([sent]).flat_map(|datagrams| datagrams.chunks(at_once)) {
                done += together.len() as u64;
                let request = Transmit {
                    destination,
                    contents: together.as_flattened(),
                    segment_size: Some(BYTES),
                    src_ip: None,
                    ecn: None,
                };
                socket.async_io(Interest::WRITABLE, || state.try_send((&socket).into(), &request)).await?;
            }
            while answered < batch.len() {
                let mut from = [RecvMeta::default()];
                let receive = || {
                    state.recv((&socket).into(), &mut [IoSliceMut::new(buffer.as_flattened_mut())], &mut from)
                };
                timeout(Duration::from_secs(20), socket.async_io(Interest::READABLE, receive)).await??;
                for (bytes, (_, key)) in buffer[..from[0].len / BYTES].iter().zip(&batch[answered..]) {
                    let answer =
                        Datagram::read(bytes).filter(|_| key.verify(bytes)).expect("a signed answer");
                    assert!(answer.kind != Kind::Answer || answer.lease_ms > 0, "not renewed: {answer:?}");
                    answered += 1;
                }
            }
        }
    }
    Ok(done)
}
