//! Datanodes on the SDK, each behind a relay that can spoil its datagrams, block them, or pass nothing at all.

use std::collections::HashSet;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use datanode::prelude::*;
use metasrv_tls::dial::{Connection, Datagrams, Dialer, Network};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// What a relay does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Link {
    /// It passes everything.
    Clear,
    /// In each direction it loses 1 % of the datagrams, lets 5 % be overtaken by the next, and delays all by up to 20 ms.
    Lossy,
    /// It drops all datagrams.
    NoUdp,
    /// It drops all datagrams, and holds up connections.
    Silent,
}

impl Link {
    /// How late a datagram is. `None`: it is lost.
    fn delay(self) -> Option<Duration> {
        match (self, rand::random_range(0..100)) {
            (Link::Clear, _) => Some(Duration::ZERO),
            (Link::NoUdp | Link::Silent, _) | (Link::Lossy, 0) => None,
            (Link::Lossy, 1..=5) => Some(Duration::from_millis(125)),
            (Link::Lossy, _) => Some(Duration::from_millis(rand::random_range(0..=20))),
        }
    }
}

/// A datanode with its relay.
pub struct LossyNode {
    /// Sets what the relay does.
    pub link: watch::Sender<Link>,
    /// The SDK.
    pub task: HeartbeatTask,
    regions: Arc<Regions>,
}

impl LossyNode {
    /// Starts one behind a clear link. If `fences`, its storage fences, although it still notices a missed lease.
    pub fn start(peers: &[String], id: u64, fences: bool) -> LossyNode {
        let (link, seen) = watch::channel(Link::Clear);
        let regions = Arc::new(Regions { fences, ..Regions::default() });
        let mut config = MetaClientConfig::new(peers, Role::Datanode, id);
        config.dialer = Dialer::over(Arc::new(Relay(seen)));
        let client = MetaClient::try_new(config).expect("addresses of replicas");
        let mut options = HeartbeatTaskOptions::new(client, crate::advertised::open_addr(), regions.clone());
        options.declares_fencing = Some(fences);
        let task = HeartbeatTask::try_new(options).expect("valid options");
        task.start();
        LossyNode { link, task, regions }
    }

    /// How often a writable region has turned read-only.
    pub fn missed_leases(&self) -> u64 {
        self.regions.missed.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
struct Regions {
    fences: bool,
    led: Mutex<HashSet<RegionId>>,
    missed: AtomicU64,
}

#[async_trait]
impl RegionServer for Regions {
    async fn open_for_writing(&self, _: &datanode::OpenRequest) -> Result<(), RegionError> {
        Ok(())
    }
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }
    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
    fn storage(&self) -> Option<Storage> {
        self.fences.then(|| Storage { id: "lossy".to_owned(), fences: true })
    }
    async fn set_role(&self, region: RegionId, _: Epoch, role: RegionRole) {
        let mut led = self.led.lock().expect("no panic");
        if role == RegionRole::Writer {
            led.insert(region);
        } else if led.remove(&region) {
            self.missed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

struct Relay(watch::Receiver<Link>);

#[async_trait]
impl Network for Relay {
    async fn connect(&self, addr: &str) -> io::Result<Connection> {
        let (mut far, mut link) = (TcpStream::connect(addr).await?, self.0.clone());
        far.set_nodelay(true)?;
        let (near, mut middle) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            let mut copying = std::pin::pin!(tokio::io::copy_bidirectional(&mut middle, &mut far));
            while link.wait_for(|link| *link != Link::Silent).await.is_ok() {
                tokio::select! {
                    biased;
                    changed = link.changed() => if changed.is_err() { return },
                    _ = &mut copying => return,
                }
            }
        });
        Ok(Box::new(near))
    }

    async fn datagrams(&self, addr: &str) -> io::Result<Box<dyn Datagrams>> {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await?);
        socket.connect(addr).await?;
        Ok(Box::new(Spoiled { socket, link: self.0.clone(), delayed: Vec::new() }))
    }
}

struct Spoiled {
    socket: Arc<UdpSocket>,
    link: watch::Receiver<Link>,
    /// Answers, and when each is passed on; the first one first.
    delayed: Vec<(Instant, Vec<u8>)>,
}

#[async_trait]
impl Datagrams for Spoiled {
    async fn send(&mut self, datagram: &[u8]) -> io::Result<usize> {
        if let Some(delay) = self.link.borrow().delay() {
            let (socket, datagram) = (Arc::clone(&self.socket), datagram.to_vec());
            tokio::spawn(async move {
                sleep(delay).await;
                UdpSocket::send(&socket, &datagram).await
            });
        }
        Ok(datagram.len())
    }

    async fn receive(&mut self, mut buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = match self.delayed.first() {
                None => self.socket.recv(buffer).await?,
                Some((due, _)) => match timeout_at(*due, self.socket.recv(buffer)).await {
                    Ok(length) => length?,
                    Err(_) => return io::Write::write(&mut buffer, &self.delayed.remove(0).1),
                },
            };
            self.delayed.extend(
                self.link.borrow().delay().map(|delay| (Instant::now() + delay, buffer[..length].to_vec())),
            );
            self.delayed.sort_unstable();
        }
    }
}
