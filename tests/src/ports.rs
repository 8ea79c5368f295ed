//! Ports that stay free until the process that they are meant for binds them.
//!
//! Binding a free port and closing it again is not enough: another test or an outgoing connection could take it
//! first. So ports come from below the kernel's ephemeral range, and each is reserved by binding a Unix socket with
//! an abstract name. That name needs no file, works across users, and is released when the test's process exits.

use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;

use rand::RngExt as _;

/// Linux gives ports from 32768 to outgoing connections.
const RANGE: std::ops::Range<u16> = 12_000..32_000;

static RESERVATIONS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

/// Reserves a port on 127.0.0.1 until this process exits.
pub fn free_port() -> u16 {
    for _ in 0..10_000 {
        let port = rand::rng().random_range(RANGE);
        let name = SocketAddr::from_abstract_name(format!("metasrv-test-port-{port}")).expect("a short name");
        if let Ok(reservation) = UnixDatagram::bind_addr(&name)
            && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
        {
            RESERVATIONS.lock().expect("no holder panics").push(reservation);
            return port;
        }
    }
    panic!("no free port found in {RANGE:?}");
}
