//! Free ports on loopback.
//!
//! A port is unbound until its server starts, and while it restarts. So that no other process chooses it meanwhile, a process
//! reserves whole blocks of TCP ports: it binds the UDP port with the block's first number until it exits.

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, UdpSocket},
    ops::Range,
    process,
};

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// Below the ports that systems use for outgoing connections: one of those could take the port of a process that
/// restarts. Above 10080, which browsers and `fetch` refuse.
pub const PORTS: Range<u64> = 10_096..32_000;

/// Ports in a block.
const BLOCK: u16 = 16;

/// Finds free ports, and reserves them until this process exits. Where it starts depends on `seed`.
#[must_use]
pub fn free_ports(count: usize, seed: u64) -> Option<Vec<u16>> {
    static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let blocks = (PORTS.end - PORTS.start) / u64::from(BLOCK);
    let (mut ports, mut reserved) = (Vec::new(), Vec::new());
    for block in (seed % blocks..blocks).chain(0..seed % blocks) {
        let first = u16::try_from(PORTS.start + block * u64::from(BLOCK)).ok()?;
        let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) else { continue };
        reserved.push(socket);
        ports.extend((first..first + BLOCK).filter(|port| probe_port(*port).is_ok()));
        if ports.len() >= count {
            RESERVED.lock().append(&mut reserved);
            ports.truncate(count);
            return Some(ports);
        }
    }
    None
}

/// Binds without listening. If another thread starts a process now, that process has a copy of the socket for a moment, and
/// a copy that listens would block the port.
fn probe_port(port: u16) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())
}

/// Finds a free port that no running process has got from this module before.
#[must_use]
pub fn free_port() -> u16 {
    static UNUSED: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());
    let mut unused = UNUSED.lock();
    if unused.is_empty() {
        unused.extend(free_ports(BLOCK.into(), process::id().into()).into_iter().flatten());
    }
    unused.pop_front().expect("a port is free")
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use super::*;

    #[test]
    fn another_process_with_the_same_seed_gets_other_ports() {
        const TAKEN: &str = "TAKEN_PORTS";
        let ports = free_ports(20, 7).unwrap();
        assert_eq!(ports.len(), 20);
        if let Ok(taken) = env::var(TAKEN) {
            assert!(ports.iter().all(|port| !taken.contains(&port.to_string())), "{ports:?}, {taken}");
            return;
        }
        let mut other = Command::new(env::current_exe().unwrap());
        let other = other.arg("another_process_with_the_same_seed").env(TAKEN, format!("{ports:?}")).output().unwrap();
        assert!(String::from_utf8_lossy(&other.stdout).contains("ok. 1 passed"), "{other:?}");
    }
}
