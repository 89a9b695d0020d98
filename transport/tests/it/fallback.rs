//! A session survives fallback to TCP, the return to UDP and NAT rebinding, without losing,
//! duplicating or reordering messages.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::TrafficClass;
use novacron_transport::{
    CloseReason, ConnectError, Endpoint, EndpointOptions, IdentityStore, PacketTransport, Session,
    SessionError, TcpListen,
};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{Cluster, accept_session, endpoint, endpoint_of, member, soon, until};

/// A UDP and TCP proxy between a host and a member, with fault injection.
struct FaultyProxy {
    addr: SocketAddr,
    udp_open: Arc<AtomicBool>,
    /// Number of packets dropped while UDP was blocked.
    udp_stopped: Arc<AtomicU64>,
    /// Packet loss per thousand, in each direction.
    lost_of_thousand: Arc<AtomicU64>,
    tcp_connections: Arc<AtomicU64>,
    /// Black-holes the existing TCP connections, like a firewall that lost its state.
    forget_tcp_tx: watch::Sender<()>,
    /// Makes the proxy forward UDP packets to the server from a new source port, to simulate NAT
    /// rebinding.
    rebind_tx: watch::Sender<()>,
    /// While true, the proxy withholds UDP packets addressed to the host. When this becomes false,
    /// the proxy delivers the withheld packets together.
    holding_tx: watch::Sender<bool>,
    /// The withheld packets, oldest first.
    held: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl FaultyProxy {
    async fn to(member: SocketAddr) -> Self {
        // The proxy needs the same port number for TCP and UDP. Retry until both binds succeed.
        let (tcp, udp, addr) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addr = tcp.local_addr().unwrap();
            if let Ok(udp) = UdpSocket::bind(addr).await {
                break (tcp, udp, addr);
            }
        };
        let network = Self {
            addr,
            udp_open: Arc::new(AtomicBool::new(true)),
            udp_stopped: Arc::default(),
            lost_of_thousand: Arc::default(),
            tcp_connections: Arc::default(),
            forget_tcp_tx: watch::Sender::new(()),
            rebind_tx: watch::Sender::new(()),
            holding_tx: watch::Sender::new(false),
            held: Arc::default(),
        };
        let rebind_rx = network.rebind_tx.subscribe();
        let hold = HeldPackets {
            holding_rx: network.holding_tx.subscribe(),
            packets: Arc::clone(&network.held),
        };
        let filter = PacketFilter {
            open: Arc::clone(&network.udp_open),
            stopped: Arc::clone(&network.udp_stopped),
            lost_of_thousand: Arc::clone(&network.lost_of_thousand),
            random: StdRng::seed_from_u64(7),
        };
        tokio::spawn(carry_udp(udp, member, filter, hold, rebind_rx));
        let count = Arc::clone(&network.tcp_connections);
        tokio::spawn(carry_tcp(tcp, member, count, network.forget_tcp_tx.subscribe()));
        network
    }

    fn block_udp(&self) {
        self.udp_open.store(false, Ordering::Relaxed);
    }

    fn open_udp(&self) {
        self.udp_open.store(true, Ordering::Relaxed);
    }
}

/// Decides which UDP packets are dropped.
struct PacketFilter {
    open: Arc<AtomicBool>,
    stopped: Arc<AtomicU64>,
    lost_of_thousand: Arc<AtomicU64>,
    random: StdRng,
}

impl PacketFilter {
    fn lets_pass(&mut self) -> bool {
        let survives =
            self.random.random_range(0..1_000) >= self.lost_of_thousand.load(Ordering::Relaxed);
        let is_open = self.open.load(Ordering::Relaxed);
        self.stopped.fetch_add(u64::from(!is_open), Ordering::Relaxed);
        survives && is_open
    }
}

/// The UDP packets that the proxy withheld instead of forwarding them to the host.
struct HeldPackets {
    holding_rx: watch::Receiver<bool>,
    packets: Arc<Mutex<Vec<Vec<u8>>>>,
}

async fn carry_udp(
    inside: UdpSocket,
    member: SocketAddr,
    mut filter: PacketFilter,
    mut hold: HeldPackets,
    mut rebind_rx: watch::Receiver<()>,
) {
    let mut outside = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut host = None;
    let (mut in_buffer, mut out_buffer) = ([0; 2_048], [0; 2_048]);
    loop {
        tokio::select! {
            Ok(()) = rebind_rx.changed() => {
                outside = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            }
            Ok((length, from)) = inside.recv_from(&mut in_buffer) => {
                host = Some(from);
                if filter.lets_pass() {
                    let _ = outside.send_to(&in_buffer[..length], member).await;
                }
            }
            Ok((length, _)) = outside.recv_from(&mut out_buffer) => {
                if *hold.holding_rx.borrow() {
                    hold.packets.lock().unwrap().push(out_buffer[..length].to_vec());
                } else if let Some(host) = host && filter.lets_pass() {
                    let _ = inside.send_to(&out_buffer[..length], host).await;
                }
            }
            Ok(()) = hold.holding_rx.changed() => {
                if *hold.holding_rx.borrow() {
                    continue;
                }
                let packets = std::mem::take(&mut *hold.packets.lock().unwrap());
                for packet in packets {
                    let _ = inside.send_to(&packet, host.expect("the host has sent a packet")).await;
                }
            }
            else => return,
        }
    }
}

async fn carry_tcp(
    listener: TcpListener,
    member: SocketAddr,
    count: Arc<AtomicU64>,
    forget_rx: watch::Receiver<()>,
) {
    while let Ok((mut host, _)) = listener.accept().await {
        count.fetch_add(1, Ordering::Relaxed);
        let mut forget_rx = forget_rx.clone();
        forget_rx.mark_unchanged();
        tokio::spawn(async move {
            let Ok(mut member) = TcpStream::connect(member).await else { return };
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut host, &mut member) => {}
                // Simulate a firewall that silently drops the TCP connection's packets: keep both
                // sockets open but stop forwarding.
                _ = forget_rx.changed() => std::future::pending().await,
            }
        });
    }
}

struct ProxiedPair {
    network: FaultyProxy,
    host: Session,
    member: Session,
    _endpoints: [Endpoint; 2],
}

impl ProxiedPair {
    async fn new(prepare: impl FnOnce(&FaultyProxy)) -> Self {
        Self::dialled(prepare, async |it, addr| it.connect(addr, member(1)).await).await
    }

    fn sessions(&self) -> [&Session; 2] {
        [&self.host, &self.member]
    }

    async fn dialled(
        prepare: impl FnOnce(&FaultyProxy),
        dial: impl AsyncFnOnce(&Endpoint, SocketAddr) -> Result<Session, ConnectError>,
    ) -> Self {
        let cluster = Cluster::new();
        let serving = serving(&cluster).await;
        let network = FaultyProxy::to(serving.local_addr()).await;
        prepare(&network);
        let dialling = endpoint(cluster.host(1));
        let dialled = dial(&dialling, network.addr);
        let (host, member) = tokio::join!(dialled, accept_session(&serving));
        Self { network, host: host.unwrap(), member, _endpoints: [dialling, serving] }
    }
}

/// Starts a control-plane member's endpoint that listens on the same port for UDP and TCP.
async fn serving(cluster: &Cluster) -> Endpoint {
    loop {
        let options = EndpointOptions { tcp: TcpListen::Enabled, ..EndpointOptions::default() };
        let endpoint = endpoint_of(&IdentityStore::new(cluster.member(1)), options);
        if TcpStream::connect(endpoint.local_addr()).await.is_ok() {
            return endpoint;
        }
    }
}

/// Sends numbered messages both ways during `events`, and asserts that each arrives once and in
/// order.
pub(crate) async fn assert_lossless_during(
    [one, other]: [&Session; 2],
    class: TrafficClass,
    events: impl Future<Output = ()>,
) {
    let over = AtomicBool::new(false);
    let stream = async |from: &Session, to: &Session| {
        let send = async {
            let mut number = 0_u64;
            while !over.load(Ordering::Relaxed) {
                from.send(class, &(Some(number), vec![0_u8; 900])).await.unwrap();
                number += 1;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            from.send(class, &(None::<u64>, Vec::<u8>::new())).await.unwrap();
        };
        let receive = async {
            for expected in 0.. {
                let frame = to.recv_class(class).await.unwrap();
                let message = codec::decode::<(Option<u64>, Vec<u8>)>(&frame, FRAME_BYTES_MAX);
                match message.unwrap().0 {
                    Some(number) => assert_eq!(number, expected),
                    None => return,
                }
            }
        };
        tokio::join!(send, receive);
    };
    let end = async {
        events.await;
        over.store(true, Ordering::Relaxed);
    };
    soon(async { tokio::join!(stream(one, other), stream(other, one), end) }).await;
}

#[tokio::test]
async fn session_uses_tcp_when_udp_is_blocked() {
    let setup = ProxiedPair::new(FaultyProxy::block_udp).await;
    assert_eq!(setup.network.tcp_connections.load(Ordering::Relaxed), 1);
    assert_lossless_during(setup.sessions(), TrafficClass::Event, async {}).await;
    // The server must report the client's real IPv4 address, not the placeholder IPv6 address that
    // identifies the TCP tunnel internally.
    assert!(setup.member.remote_addr().is_ipv4());
}

#[tokio::test]
async fn session_uses_tcp_when_only_udp_responses_are_blocked() {
    let setup = ProxiedPair::new(|network| _ = network.holding_tx.send_replace(true)).await;
    assert_lossless_during(setup.sessions(), TrafficClass::Event, async {
        let responses = || setup.network.held.lock().unwrap().len();
        let before = responses();
        until(|| responses() > before).await;
    })
    .await;
    assert_eq!(setup.host.stats().transport, PacketTransport::Tunnel);
}

#[tokio::test]
async fn a_session_outlives_the_tcp_connection_that_carries_it() {
    let setup = ProxiedPair::new(FaultyProxy::block_udp).await;
    assert_lossless_during(setup.sessions(), TrafficClass::Event, async {
        setup.network.forget_tcp_tx.send_replace(());
        until(|| setup.network.tcp_connections.load(Ordering::Relaxed) == 2).await;
        let received = setup.host.stats().received_bytes;
        until(|| setup.host.stats().received_bytes > received + 20_000).await;
    })
    .await;
}

#[tokio::test]
async fn udp_probe_is_a_single_packet() {
    let setup = ProxiedPair::new(FaultyProxy::block_udp).await;
    let host = setup.host.clone();
    tokio::spawn(async move {
        while host.send(TrafficClass::Bulk, &vec![0_u8; 64 << 10]).await.is_ok() {}
    });
    let member = setup.member.clone();
    tokio::spawn(async move { while member.recv_class(TrafficClass::Bulk).await.is_ok() {} });
    let stopped = || setup.network.udp_stopped.load(Ordering::Relaxed);
    let received = || setup.member.stats().received_bytes;
    until(|| received() > 1 << 20).await;
    let before = stopped();
    until(|| stopped() > before).await;
    // The client periodically tests whether UDP works again, and must use only one packet per test.
    // The proxy has just dropped such a packet. Allow time for any further packets by waiting for
    // 256 KiB of TCP traffic, which takes less time than the interval between tests.
    let then = received();
    until(|| received() > then + (256 << 10)).await;
    assert_eq!(stopped() - before, 1);
}

#[tokio::test]
async fn a_session_changes_to_tcp_and_back_without_losing_a_message() {
    let setup = ProxiedPair::new(|_| ()).await;
    assert_lossless_during(setup.sessions(), TrafficClass::Event, async {
        assert_eq!(setup.network.tcp_connections.load(Ordering::Relaxed), 0);
        let through_udp = setup.member.remote_addr();
        setup.network.block_udp();
        until(|| setup.network.tcp_connections.load(Ordering::Relaxed) == 1).await;
        let received = setup.host.stats().received_bytes;
        until(|| setup.host.stats().received_bytes > received + 20_000).await;
        until(|| setup.member.stats().transport == PacketTransport::Tunnel).await;
        setup.network.open_udp();
        // The host's next UDP probe succeeds, so the host and then the member switch back from TCP
        // to UDP.
        until(|| setup.host.stats().transport == PacketTransport::Udp).await;
        until(|| setup.member.remote_addr() == through_udp).await;
    })
    .await;
}

#[tokio::test]
async fn nearby_bulk_session_uses_fast_path_until_it_fails() {
    let dial = async |it: &Endpoint, addr| it.connect_for_bulk(addr, member(1)).await;
    let setup = ProxiedPair::dialled(|_| (), dial).await;
    assert_lossless_during(setup.sessions(), TrafficClass::Migration, async {
        until(|| setup.host.stats().transport == PacketTransport::Tunnel).await;
        // The proxy forwards UDP packets of at most 2 KiB. A much larger MTU therefore shows that
        // the session sends large packets over TCP.
        until(|| setup.host.stats().mtu_bytes > 8_000).await;
        setup.network.forget_tcp_tx.send_replace(());
        until(|| setup.host.stats().transport == PacketTransport::Udp).await;
        let received = setup.host.stats().received_bytes;
        until(|| setup.host.stats().received_bytes > received + 20_000).await;
        // Expect two TCP connections. The first measured the latency to the peer, and the second
        // carried the session's packets.
        let connections = setup.network.tcp_connections.load(Ordering::Relaxed);
        assert_eq!(connections, 2, "the fast path must not be retried");
    })
    .await;
}

#[tokio::test]
async fn peer_can_dial_back_while_a_session_uses_the_fast_path() {
    let cluster = Cluster::new();
    let (one, other) = (serving(&cluster).await, serving(&cluster).await);
    let dial = async |from: &Endpoint, to: &Endpoint| {
        let dialled = from.connect_for_bulk(to.local_addr(), member(1)).await.unwrap();
        [dialled, accept_session(to).await]
    };
    let forth = dial(&one, &other).await;
    assert_lossless_during(
        forth.each_ref(),
        TrafficClass::Migration,
        Box::pin(async {
            until(|| forth[0].stats().transport == PacketTransport::Tunnel).await;
            let back = dial(&other, &one).await;
            let switched = until(|| back[0].stats().transport == PacketTransport::Tunnel);
            assert_lossless_during(back.each_ref(), TrafficClass::Migration, switched).await;
        }),
    )
    .await;
}

#[tokio::test]
async fn nat_rebinding_loses_no_message() {
    let setup = ProxiedPair::new(|_| ()).await;
    assert_lossless_during(setup.sessions(), TrafficClass::Event, async {
        for _ in 0..5 {
            let before = setup.member.remote_addr();
            setup.network.rebind_tx.send_replace(());
            until(|| setup.member.remote_addr() != before).await;
        }
    })
    .await;
}

#[tokio::test]
async fn outage_shorter_than_idle_timeout_loses_no_message() {
    let setup = ProxiedPair::new(|_| ()).await;
    assert_lossless_during(setup.sessions(), TrafficClass::Event, async {
        setup.network.block_udp();
        // Keep UDP blocked for two seconds, which is less than the session's idle timeout.
        tokio::time::sleep(Duration::from_secs(2)).await;
        setup.network.open_udp();
    })
    .await;
}

#[tokio::test]
async fn hedged_commands_arrive_once_and_in_order() {
    let setup = ProxiedPair::new(|_| ()).await;
    assert_lossless_during(setup.sessions(), TrafficClass::Command, async {
        setup.network.lost_of_thousand.store(150, Ordering::Relaxed);
        until(|| setup.member.stats().lost_packets > 100).await;
        setup.network.lost_of_thousand.store(0, Ordering::Relaxed);
    })
    .await;
}

#[tokio::test]
async fn close_reason_survives_a_following_stateless_reset() {
    let cluster = Cluster::new();
    let (serving, dialling) = (endpoint(cluster.member(1)), endpoint(cluster.host(1)));
    let network = FaultyProxy::to(serving.local_addr()).await;
    let (host, _member) =
        tokio::join!(dialling.connect(network.addr, member(1)), accept_session(&serving));
    let host = host.unwrap();
    network.holding_tx.send_replace(true);
    // The proxy now holds back the member's packets, so the host gets no ACK for this message and
    // keeps retransmitting it.
    host.send(TrafficClass::Event, &0_u64).await.unwrap();
    soon(serving.close(CloseReason::ShuttingDown)).await;
    // Discard all but the last two withheld packets. The host must later receive the member's
    // `CONNECTION_CLOSE` and stateless reset in one batch.
    let held = {
        let mut packets = network.held.lock().unwrap();
        let older = packets.len().saturating_sub(2);
        packets.drain(..older);
        packets.len()
    };
    // Wait for the member to answer the host's retransmission with a stateless reset.
    until(|| network.held.lock().unwrap().len() > held).await;
    network.holding_tx.send_replace(false);
    let end = soon(host.closed()).await;
    assert!(matches!(end, SessionError::Closed(CloseReason::ShuttingDown)), "{end:?}");
}
