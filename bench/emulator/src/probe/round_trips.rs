//! RTT probe that echoes small datagrams over an idle link.

use std::io;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::sleep_until;
use crate::end::LinkEnd;
use crate::priority::{self, ThreadPriority};

/// Size in bytes of an RTT probe packet, including the IP and UDP headers.
pub const PACKET_BYTES: usize = 16 + super::UDP_HEADER_BYTES;

/// Measures the RTT by sending `count` UDP pings at the interval `pause`. Returns the RTT of each
/// ping that got a reply. To measure loopback, pass the same link end as `from` and `to`.
///
/// # Errors
/// If a socket operation fails.
pub fn run(from: &LinkEnd, to: &LinkEnd, count: u32, pause: Duration) -> Result<Vec<Duration>> {
    let (a, b) = (open(from)?, open(to)?);
    a.connect(b.local_addr()?).context("connect")?;
    let start = Instant::now();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| echo(&b, &is_over));
        let responses = scope.spawn(|| collect(&a, start, count, &is_over));
        let sending = scope.spawn(|| send(&a, start, count, pause));
        let sent = sending.join().expect("the sender does not panic");
        thread::sleep(RESPONSE_TIMEOUT);
        is_over.store(true, Ordering::SeqCst);
        sent.context("send")?;
        responses.join().expect("the receiver does not panic").context("receive")
    })
}

fn open(end: &LinkEnd) -> Result<UdpSocket> {
    let socket = end.enter(|| UdpSocket::bind((end.address(), 0)))?.context("bind")?;
    socket.set_read_timeout(Some(Duration::from_millis(50))).context("set a timeout")?;
    Ok(socket)
}

fn send(socket: &UdpSocket, start: Instant, count: u32, pause: Duration) -> io::Result<()> {
    priority::raise(ThreadPriority::Probe);
    let begin = start.elapsed();
    for number in 0..count {
        sleep_until(start + begin + pause * number);
        let stamp = (start.elapsed().as_nanos() as u64).to_ne_bytes();
        socket.send(&[stamp, u64::from(number).to_ne_bytes()].concat())?;
    }
    Ok(())
}

fn echo(socket: &UdpSocket, is_over: &AtomicBool) {
    priority::raise(ThreadPriority::Probe);
    let mut buffer = [0; 16];
    while !is_over.load(Ordering::SeqCst) {
        if let Ok((bytes, from)) = socket.recv_from(&mut buffer) {
            // A failed send counts as packet loss.
            let _ = socket.send_to(&buffer[..bytes], from);
        }
    }
}

fn collect(
    socket: &UdpSocket,
    start: Instant,
    count: u32,
    is_over: &AtomicBool,
) -> io::Result<Vec<Duration>> {
    priority::raise(ThreadPriority::Probe);
    let mut times = Vec::new();
    let mut buffer = [0; 16];
    while times.len() < count as usize && !is_over.load(Ordering::SeqCst) {
        match socket.recv(&mut buffer) {
            Ok(16) => {
                let stamp: [u8; 8] = buffer[..8].try_into().expect("eight bytes");
                let sent = Duration::from_nanos(u64::from_ne_bytes(stamp));
                times.push(start.elapsed().saturating_sub(sent));
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(times)
}

/// Time to wait for the echo of the last RTT probe. Exceeds the RTT of every link under test.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);
