//! Measures one uplink with small packets to the members.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_ok};
use novacron_transport_core::uplink_health::UplinkHealth;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{sleep, timeout};

use super::routes::bound_socket;

/// A datagram that any endpoint answers with [`ECHO_REPLY`]. Both are too short for QUIC, and equally long,
/// so that a forged request amplifies nothing.
pub(crate) const ECHO_REQUEST: &[u8] = b"\0dwcp-up?";
pub(crate) const ECHO_REPLY: &[u8] = b"\0dwcp-up!";
/// An uplink is down if no target answers any of this many attempts.
const ATTEMPTS: u32 = 4;
const ATTEMPT_GAP: Duration = Duration::from_millis(150);
/// It is degraded if [`LOST_MIN`] of this many further probes are lost.
const SAMPLES: u32 = 12;
const LOST_MIN: usize = 4;
const SAMPLE_GAP: Duration = Duration::from_millis(25);
/// An answer may take this much longer than twice the last round trip.
const SLACK: Duration = Duration::from_millis(400);

/// Returns the health and the round-trip time of the uplink on `interface`, or `None` if it is down.
pub(super) async fn measure(
    interface: &str,
    targets: &[SocketAddr],
    rtt: Duration,
) -> Option<(UplinkHealth, Duration)> {
    let limit = rtt * 2 + SLACK;
    let attempt = |(nth, target): (u32, SocketAddr)| {
        Box::pin(async move {
            sleep(ATTEMPT_GAP * nth).await;
            // Some networks pass only TCP, and a proxy answers nothing else.
            let (is_tcp, sent) = (nth % 2 == 1, Instant::now());
            timeout(limit, echo(interface, target, is_tcp)).await??;
            io::Result::Ok((target, is_tcp, sent.elapsed()))
        })
    };
    let attempts = (0..ATTEMPTS).flat_map(|nth| targets.iter().map(move |it| (nth, *it)));
    let (target, is_tcp, rtt) = select_ok(attempts.map(attempt)).await.ok()?.0;
    let sample = |nth| async move {
        sleep(SAMPLE_GAP * nth).await;
        matches!(timeout(rtt * 2 + SLACK, echo(interface, target, is_tcp)).await, Ok(Ok(())))
    };
    let lost = join_all((0..SAMPLES).map(sample)).await.into_iter().filter(|it| !it).count();
    Some((if lost >= LOST_MIN { UplinkHealth::Degraded } else { UplinkHealth::Up }, rtt))
}

async fn echo(interface: &str, target: SocketAddr, is_tcp: bool) -> io::Result<()> {
    if is_tcp {
        let socket = if target.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind_device(Some(interface.as_bytes()))?;
        return socket.connect(target).await.map(drop);
    }
    let socket = bound_socket(Some(interface), target)?;
    socket.set_nonblocking(true)?;
    let (socket, mut reply) = (UdpSocket::from_std(socket)?, [0; 16]);
    socket.send(ECHO_REQUEST).await?;
    let len = socket.recv(&mut reply).await?;
    (&reply[..len] == ECHO_REPLY).then_some(()).ok_or(io::ErrorKind::InvalidData.into())
}
