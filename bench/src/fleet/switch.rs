//! UDP relay on loopback that injects delay and network partitions between control-plane members.
//!
//! Each member advertises a port of the relay as its address, so other members and agents reach it
//! through the relay. A member sends and listens on the same socket. The relay can therefore tell
//! from a packet's source address which member sent it. API clients bypass the relay.

use std::collections::HashMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::harness::machine::free_address;

/// UDP relay with one port per control-plane member, for injecting delay and partitions. Dropping
/// the relay stops its threads.
#[derive(Debug, Default)]
pub(crate) struct Switch {
    relay: Arc<Relay>,
}

#[derive(Debug, Default)]
struct Relay {
    state: Mutex<RelayFaults>,
    is_closed: AtomicBool,
}

#[derive(Debug, Default, Clone, Copy)]
struct RelayFaults {
    /// One-way delay added to each packet.
    delay: Duration,
    /// Address of a control-plane member whose packets the relay drops, to simulate a network
    /// partition.
    isolated: Option<SocketAddr>,
}

struct DelayedPacket {
    due: Instant,
    content: Vec<u8>,
    from: Arc<UdpSocket>,
    to: SocketAddr,
}

/// Maximum UDP datagram size.
const DATAGRAM_MAX: usize = 64 << 10;
/// How often an idle thread of the UDP relay checks whether it should exit.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Switch {
    /// Opens a UDP port that forwards packets to the control-plane member listening at `member`.
    /// Returns the address of the new port.
    pub(crate) fn connect(&self, member: SocketAddr) -> Result<SocketAddr> {
        let address = free_address()?;
        let port = open(address)?;
        let (sent_tx, sent) = channel();
        thread::spawn(move || deliver(&sent));
        let relay = Arc::clone(&self.relay);
        thread::spawn(move || relay.serve(&port, member, &sent_tx));
        Ok(address)
    }

    /// Sets the one-way delay that the relay adds to each packet.
    pub(crate) fn set_delay(&self, delay: Duration) {
        self.relay.state().delay = delay;
    }

    /// Drops all traffic to and from `member`. `None` heals the partition.
    pub(crate) fn isolate(&self, member: Option<SocketAddr>) {
        self.relay.state().isolated = member;
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.relay.is_closed.store(true, Ordering::Relaxed);
    }
}

impl Relay {
    fn state(&self) -> std::sync::MutexGuard<'_, RelayFaults> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forwards each packet that arrives on `port` to the address `member`. Forwards each reply
    /// back to the original sender.
    fn serve(
        self: Arc<Self>,
        port: &Arc<UdpSocket>,
        member: SocketAddr,
        sent_tx: &Sender<DelayedPacket>,
    ) {
        let mut flows: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
        self.receive(port, |content, sender| {
            let flow = match flows.get(&sender) {
                Some(flow) => Arc::clone(flow),
                None => {
                    let Ok(flow) = open(SocketAddr::new(member.ip(), 0)) else { return };
                    flows.insert(sender, Arc::clone(&flow));
                    let (relay, port) = (Arc::clone(&self), Arc::clone(port));
                    let (responses, sent_tx) = (Arc::clone(&flow), sent_tx.clone());
                    thread::spawn(move || {
                        relay.receive(&responses, |content, _| {
                            relay.send(&sent_tx, content, &port, (member, sender), sender);
                        });
                    });
                    flow
                }
            };
            self.send(sent_tx, content, &flow, (sender, member), member);
        });
    }

    /// Calls `take` with each packet received on `socket` and its source address, until the relay
    /// shuts down.
    fn receive(&self, socket: &UdpSocket, mut take: impl FnMut(Vec<u8>, SocketAddr)) {
        let mut buffer = vec![0; DATAGRAM_MAX];
        while !self.is_closed.load(Ordering::Relaxed) {
            // Ignore read timeouts and ICMP port-unreachable errors.
            if let Ok((len, sender)) = socket.recv_from(&mut buffer) {
                take(buffer[..len].to_vec(), sender);
            }
        }
    }

    fn send(
        &self,
        sent_tx: &Sender<DelayedPacket>,
        content: Vec<u8>,
        from: &Arc<UdpSocket>,
        ends: (SocketAddr, SocketAddr),
        to: SocketAddr,
    ) {
        let RelayFaults { delay, isolated } = *self.state();
        if isolated.is_some_and(|member| member == ends.0 || member == ends.1) {
            return;
        }
        let packet =
            DelayedPacket { due: Instant::now() + delay, content, from: Arc::clone(from), to };
        let _ = sent_tx.send(packet);
    }
}

fn open(address: SocketAddr) -> Result<Arc<UdpSocket>> {
    let socket = UdpSocket::bind(address).with_context(|| format!("listen on {address}"))?;
    socket.set_read_timeout(Some(SHUTDOWN_POLL_INTERVAL)).context("set a timeout")?;
    Ok(Arc::new(socket))
}

/// Sends queued packets in order, each after its injected delay has elapsed.
fn deliver(sent: &Receiver<DelayedPacket>) {
    for packet in sent {
        thread::sleep(packet.due.saturating_duration_since(Instant::now()));
        let _ = packet.from.send_to(&packet.content, packet.to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_delays_and_partitions_traffic() {
        let open = || open("127.0.0.1:0".parse().unwrap()).unwrap();
        let (one, two) = (open(), open());
        let (first, second) = (one.local_addr().unwrap(), two.local_addr().unwrap());
        let switch = Switch::default();
        let port = switch.connect(second).unwrap();
        let mut buffer = [0; 16];
        let deadline = Some(Duration::from_secs(30));
        one.set_read_timeout(deadline).unwrap();
        two.set_read_timeout(deadline).unwrap();
        switch.set_delay(Duration::from_millis(30));
        let sent = Instant::now();
        one.send_to(b"ping", port).unwrap();
        let (len, sender) = two.recv_from(&mut buffer).unwrap();
        assert_eq!(&buffer[..len], b"ping");
        two.send_to(b"pong", sender).unwrap();
        let (len, sender) = one.recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..len], sender), (&b"pong"[..], port));
        assert!(sent.elapsed() >= Duration::from_millis(60));
        two.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        for member in [first, second] {
            switch.isolate(Some(member));
            one.send_to(b"ping", port).unwrap();
            assert!(two.recv_from(&mut buffer).is_err(), "{member} is partitioned");
        }
        two.set_read_timeout(deadline).unwrap();
        switch.isolate(None);
        one.send_to(b"ping", port).unwrap();
        assert!(two.recv_from(&mut buffer).is_ok());
    }
}
