//! One session, whatever way its packets take: through TCP where UDP is blocked, over UDP again when
//! that works, from another port after a NAT has forgotten us. Nothing is lost, repeated or turned
//! around on the way.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use novacron_protocol::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::Class;
use novacron_transport::{
    CloseReason, ConnectError, Endpoint, EndpointOptions, IdentityStore, Session, SessionError,
    Tcp, Way,
};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use crate::cluster::{Cluster, accept_session, endpoint, endpoint_of, member, soon, until};

/// A network between a host and a member: one port for UDP and TCP, each of which can be blocked.
struct Network {
    addr: SocketAddr,
    udp_open: Arc<AtomicBool>,
    /// Packets that came while it was blocked.
    udp_stopped: Arc<AtomicU64>,
    /// Of a thousand packets so many are lost, each way.
    lost_of_thousand: Arc<AtomicU64>,
    tcp_connections: Arc<AtomicU64>,
    /// Changing it makes the network forget the TCP connections that there are, as a firewall does: both
    /// ends stay open, and nothing arrives.
    forget_tcp_tx: watch::Sender<()>,
    /// Changing it makes the network use another port towards the member, as a NAT does that has
    /// forgotten a binding.
    rebind_tx: watch::Sender<()>,
    /// While it is true packets for the host wait, and the last two arrive at once afterwards.
    holding_tx: watch::Sender<bool>,
    /// Packets that had to wait.
    held: Arc<AtomicU64>,
}

impl Network {
    async fn to(member: SocketAddr) -> Self {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = tcp.local_addr().unwrap();
        let udp = UdpSocket::bind(addr).await.unwrap();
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
        let hold = Hold {
            holding_rx: network.holding_tx.subscribe(),
            packets: VecDeque::new(),
            count: Arc::clone(&network.held),
        };
        let fate = Fate {
            open: Arc::clone(&network.udp_open),
            stopped: Arc::clone(&network.udp_stopped),
            lost_of_thousand: Arc::clone(&network.lost_of_thousand),
            random: StdRng::seed_from_u64(7),
        };
        tokio::spawn(carry_udp(udp, member, fate, hold, rebind_rx));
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

/// What becomes of packets.
struct Fate {
    open: Arc<AtomicBool>,
    stopped: Arc<AtomicU64>,
    lost_of_thousand: Arc<AtomicU64>,
    random: StdRng,
}

impl Fate {
    fn lets_pass(&mut self) -> bool {
        let survives =
            self.random.random_range(0..1_000) >= self.lost_of_thousand.load(Ordering::Relaxed);
        let is_open = self.open.load(Ordering::Relaxed);
        self.stopped.fetch_add(u64::from(!is_open), Ordering::Relaxed);
        survives && is_open
    }
}

/// Packets for the host that wait, in a queue with room for two.
struct Hold {
    holding_rx: watch::Receiver<bool>,
    packets: VecDeque<Vec<u8>>,
    count: Arc<AtomicU64>,
}

impl Hold {
    fn add(&mut self, packet: &[u8]) {
        if self.packets.len() == 2 {
            self.packets.pop_front();
        }
        self.packets.push_back(packet.to_vec());
        self.count.fetch_add(1, Ordering::Relaxed);
    }
}

async fn carry_udp(
    inside: UdpSocket,
    member: SocketAddr,
    mut fate: Fate,
    mut hold: Hold,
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
                if fate.lets_pass() {
                    let _ = outside.send_to(&in_buffer[..length], member).await;
                }
            }
            Ok((length, _)) = outside.recv_from(&mut out_buffer) => {
                if *hold.holding_rx.borrow() {
                    hold.add(&out_buffer[..length]);
                } else if let Some(host) = host && fate.lets_pass() {
                    let _ = inside.send_to(&out_buffer[..length], host).await;
                }
            }
            Ok(()) = hold.holding_rx.changed() => {
                for packet in hold.packets.drain(..) {
                    let _ = inside.send_to(&packet, host.expect("it was answered")).await;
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
                // Both ends stay open, and nobody reads them.
                _ = forget_rx.changed() => std::future::pending().await,
            }
        });
    }
}

struct Setting {
    network: Network,
    host: Session,
    member: Session,
    _endpoints: [Endpoint; 2],
}

impl Setting {
    async fn new(prepare: impl FnOnce(&Network)) -> Self {
        Self::dialled(prepare, async |it, addr| it.connect(addr, member(1)).await).await
    }

    fn sessions(&self) -> [&Session; 2] {
        [&self.host, &self.member]
    }

    async fn dialled(
        prepare: impl FnOnce(&Network),
        dial: impl AsyncFnOnce(&Endpoint, SocketAddr) -> Result<Session, ConnectError>,
    ) -> Self {
        let cluster = Cluster::new();
        let serving = serving(&cluster).await;
        let network = Network::to(serving.local_addr()).await;
        prepare(&network);
        let dialling = endpoint(cluster.host(1));
        let dialled = dial(&dialling, network.addr);
        let (host, member) = tokio::join!(dialled, accept_session(&serving));
        Self { network, host: host.unwrap(), member, _endpoints: [dialling, serving] }
    }
}

/// A member at a port number that nobody else has in TCP.
async fn serving(cluster: &Cluster) -> Endpoint {
    loop {
        let options = EndpointOptions { tcp: Tcp::Served, ..EndpointOptions::default() };
        let endpoint = endpoint_of(&IdentityStore::new(cluster.member(1)), options);
        if TcpStream::connect(endpoint.local_addr()).await.is_ok() {
            return endpoint;
        }
    }
}

/// Sends numbers both ways while `events` happen; all arrive, each once, in order.
pub(crate) async fn numbers_survive(
    [one, other]: [&Session; 2],
    class: Class,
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
async fn where_udp_is_blocked_a_session_comes_up_through_tcp() {
    let setting = Setting::new(Network::block_udp).await;
    assert_eq!(setting.network.tcp_connections.load(Ordering::Relaxed), 1);
    numbers_survive(setting.sessions(), Class::Event, async {}).await;
    // The member knows where its peer really is.
    assert!(setting.member.remote_addr().is_ipv4());
}

#[tokio::test]
async fn where_only_answers_over_udp_are_blocked_a_session_comes_up_and_outlives_its_probes() {
    let setting = Setting::new(|network| _ = network.holding_tx.send_replace(true)).await;
    numbers_survive(setting.sessions(), Class::Event, async {
        let answers = || setting.network.held.load(Ordering::Relaxed);
        let before = answers();
        until(|| answers() > before).await;
    })
    .await;
    assert_eq!(setting.host.stats().way, Way::Tunnel);
}

#[tokio::test]
async fn a_session_outlives_the_tcp_connection_that_carries_it() {
    let setting = Setting::new(Network::block_udp).await;
    numbers_survive(setting.sessions(), Class::Event, async {
        setting.network.forget_tcp_tx.send_replace(());
        until(|| setting.network.tcp_connections.load(Ordering::Relaxed) == 2).await;
        let received = setting.host.stats().received_bytes;
        until(|| setting.host.stats().received_bytes > received + 20_000).await;
    })
    .await;
}

#[tokio::test]
async fn a_probe_of_udp_costs_one_packet() {
    let setting = Setting::new(Network::block_udp).await;
    let host = setting.host.clone();
    tokio::spawn(
        async move { while host.send(Class::Bulk, &vec![0_u8; 64 << 10]).await.is_ok() {} },
    );
    let member = setting.member.clone();
    tokio::spawn(async move { while member.recv_class(Class::Bulk).await.is_ok() {} });
    let stopped = || setting.network.udp_stopped.load(Ordering::Relaxed);
    let received = || setting.member.stats().received_bytes;
    until(|| received() > 1 << 20).await;
    let before = stopped();
    until(|| stopped() > before).await;
    // The rest of a burst would be here by then, and the next probe is not.
    let then = received();
    until(|| received() > then + (256 << 10)).await;
    assert_eq!(stopped() - before, 1);
}

#[tokio::test]
async fn a_session_changes_to_tcp_and_back_without_losing_a_message() {
    let setting = Setting::new(|_| ()).await;
    numbers_survive(setting.sessions(), Class::Event, async {
        assert_eq!(setting.network.tcp_connections.load(Ordering::Relaxed), 0);
        setting.network.block_udp();
        until(|| setting.network.tcp_connections.load(Ordering::Relaxed) == 1).await;
        // What was lost before holds nothing up: QUIC by itself would try again seconds later.
        let (opened, received) = (Instant::now(), setting.host.stats().received_bytes);
        until(|| setting.host.stats().received_bytes > received + 20_000).await;
        assert!(opened.elapsed() < Duration::from_secs(1), "{:?}", opened.elapsed());
        setting.network.open_udp();
        // UDP is found to work when it is probed; the peer follows.
        let through_udp = setting.network.addr.ip();
        until(|| setting.host.stats().way == Way::Udp).await;
        until(|| setting.member.remote_addr().ip() == through_udp).await;
    })
    .await;
}

#[tokio::test]
async fn bulk_for_a_peer_close_by_takes_tcp_as_long_as_it_works() {
    let dial = async |it: &Endpoint, addr| it.connect_for_bulk(addr, member(1)).await;
    let setting = Setting::dialled(|_| (), dial).await;
    numbers_survive(setting.sessions(), Class::Migration, async {
        until(|| setting.host.stats().way == Way::Tunnel).await;
        // Packets are larger than UDP would carry here.
        until(|| setting.host.stats().mtu_bytes > 8_000).await;
        setting.network.forget_tcp_tx.send_replace(());
        until(|| setting.host.stats().way == Way::Udp).await;
        let received = setting.host.stats().received_bytes;
        until(|| setting.host.stats().received_bytes > received + 20_000).await;
        // The first one asked whether the peer is near.
        let connections = setting.network.tcp_connections.load(Ordering::Relaxed);
        assert_eq!(connections, 2, "it was tried again");
    })
    .await;
}

#[tokio::test]
async fn a_forgotten_nat_binding_costs_no_message() {
    let setting = Setting::new(|_| ()).await;
    numbers_survive(setting.sessions(), Class::Event, async {
        for _ in 0..5 {
            let before = setting.member.remote_addr();
            setting.network.rebind_tx.send_replace(());
            until(|| setting.member.remote_addr() != before).await;
        }
    })
    .await;
}

#[tokio::test]
async fn an_outage_shorter_than_the_idle_timeout_costs_no_message() {
    let setting = Setting::new(|_| ()).await;
    numbers_survive(setting.sessions(), Class::Event, async {
        setting.network.block_udp();
        // The network is down: waiting is the event.
        tokio::time::sleep(Duration::from_secs(2)).await;
        setting.network.open_udp();
    })
    .await;
}

#[tokio::test]
async fn commands_that_travel_twice_arrive_once_and_in_order() {
    let setting = Setting::new(|_| ()).await;
    numbers_survive(setting.sessions(), Class::Command, async {
        setting.network.lost_of_thousand.store(150, Ordering::Relaxed);
        until(|| setting.member.stats().lost_packets > 100).await;
        setting.network.lost_of_thousand.store(0, Ordering::Relaxed);
    })
    .await;
}

#[tokio::test]
async fn why_a_session_ended_is_told_also_when_a_reset_comes_right_behind() {
    let cluster = Cluster::new();
    let (serving, dialling) = (endpoint(cluster.member(1)), endpoint(cluster.host(1)));
    let network = Network::to(serving.local_addr()).await;
    let (host, _member) =
        tokio::join!(dialling.connect(network.addr, member(1)), accept_session(&serving));
    let host = host.unwrap();
    network.holding_tx.send_replace(true);
    // It is not acknowledged, so that the host goes on asking.
    host.send(Class::Event, &0_u64).await.unwrap();
    soon(serving.close(CloseReason::ShuttingDown)).await;
    // The member no longer knows the session, and says so to whoever asks.
    let held = network.held.load(Ordering::Relaxed);
    until(|| network.held.load(Ordering::Relaxed) > held).await;
    network.holding_tx.send_replace(false);
    let end = soon(host.closed()).await;
    assert!(matches!(end, SessionError::Closed(CloseReason::ShuttingDown)), "{end:?}");
}
