//! Tests of the emulated link with kernel sockets. Skipped without root and `/dev/net/tun`.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, thread};

use novacron_emulator::{Direction, Emulator, NatMapping, Setup, Udp};
use novacron_link::{LinkConfig, Loss, Rate, Reorder};
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_tests::wait;
use rustix::process::{Pid, Signal, kill_process};

const MS: fn(u64) -> Duration = Duration::from_millis;
const NO_PACKETS: [u8; 0] = [];
const LIMIT: Duration = Duration::from_secs(20);

/// Whether the calling test should continue in this process. The test needs root. Without root,
/// this function reruns it in a child process under sudo, and returns false.
fn runs_here() -> bool {
    acquire_for_test().expect("run the test as root") == Privilege::Root
}

fn link(config: LinkConfig) -> Emulator {
    Setup::symmetric(config, 1).create().expect("root can make a link")
}

/// Binds a UDP socket at each end and connects A's socket to B's.
fn udp_pair(link: &Emulator) -> (UdpSocket, UdpSocket) {
    let bind = |end: &novacron_emulator::LinkEnd| {
        let address = end.address();
        let socket = end.enter(|| UdpSocket::bind((address, 0))).expect("enter the namespace");
        let socket = socket.expect("the address is the end's");
        socket.set_read_timeout(Some(LIMIT)).expect("set read timeout");
        socket
    };
    let (a, b) = (bind(link.a()), bind(link.b()));
    a.connect(b.local_addr().expect("get local address")).expect("there is a route");
    (a, b)
}

/// Returns the first byte and the sender of the next datagram.
fn receive(socket: &UdpSocket) -> (u8, SocketAddr) {
    let mut first = [0];
    loop {
        match socket.recv_from(&mut first) {
            // Linux does not restart a call on a socket that has a timeout (signal(7)).
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            received => return (first[0], received.expect("receive").1),
        }
    }
}

/// Sends numbered datagrams from end A, waits for the link to drain, and returns those delivered.
fn arrivals(link: &Emulator, from: &UdpSocket, to: &UdpSocket, count: u8, bytes: usize) -> Vec<u8> {
    let before = link.traffic(Direction::AToB);
    for number in 0..count {
        from.send(&vec![number; bytes]).expect("send");
    }
    let after = wait::until("the link to drain", LIMIT, || {
        let now = link.traffic(Direction::AToB);
        let is_drained = now.reads >= before.reads + u64::from(count) && now.link.in_flight == 0;
        Ok(is_drained.then_some(now))
    })
    .expect("the link drains");
    (before.link.delivered..after.link.delivered).map(|_| receive(to).0).collect()
}

fn namespaces() -> Vec<String> {
    let entries = fs::read_dir("/run/netns").into_iter().flatten();
    entries.map(|entry| entry.expect("it lists").file_name().to_string_lossy().into()).collect()
}

#[test]
fn bytes_cross_a_bad_link_unchanged() {
    if !runs_here() {
        return;
    }
    let mut config =
        LinkConfig::path(Rate::mbps(200.0), MS(10), Loss::Random { probability: 0.005 }, 2.0);
    config.reorder = Reorder { probability: 0.01, by: MS(1) };
    config.duplicate = 0.01;
    let link = link(config);
    let listener = link.b().enter(|| TcpListener::bind((link.b().address(), 0)));
    let listener = listener.expect("enter the namespace").expect("a port is free");
    let address = listener.local_addr().expect("get local address");
    let sent: Vec<u8> =
        (0..4_000_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let received = thread::scope(|scope| {
        let receiver = scope.spawn(|| {
            let (mut stream, _) = listener.accept().expect("a client comes");
            let mut bytes = Vec::new();
            stream.read_to_end(&mut bytes).expect("it reads to the end");
            bytes
        });
        let stream = link.a().enter(|| TcpStream::connect(address)).expect("enter the namespace");
        stream.expect("it connects").write_all(&sent).expect("it sends all");
        receiver.join().expect("the receiver does not panic")
    });
    assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
    let traffic = link.traffic(Direction::AToB);
    assert!(traffic.link.lost > 0 && traffic.link.duplicated > 0, "{traffic:?}");
    // Fewer TUN reads than packets shows that GSO works. The exact ratio depends on TCP's rate.
    assert!(traffic.reads < traffic.link.entered, "offloads work: {traffic:?}");
}

#[test]
fn a_round_trip_takes_the_delays_of_both_directions() {
    if !runs_here() {
        return;
    }
    let there = LinkConfig { delay: MS(30), ..LinkConfig::default() };
    let back = LinkConfig { delay: MS(10), ..LinkConfig::default() };
    let setup = Setup { b_to_a: back, ..Setup::symmetric(there, 1) };
    let link = setup.create().expect("root can make a link");
    let (a, b) = udp_pair(&link);
    let mut times: Vec<Duration> = (0..20)
        .map(|_| {
            let start = Instant::now();
            a.send(b"there").expect("send");
            let (_, from) = receive(&b);
            b.send_to(b"back", from).expect("send");
            receive(&a);
            start.elapsed()
        })
        .collect();
    times.sort();
    // Check only a lower bound on the RTT, because machine load adds delay. Allow 1 ms because the
    // emulator may deliver slightly early.
    assert!(times[0] >= MS(39), "{times:?}");
}

#[test]
fn blocked_udp_vanishes_while_tcp_works() {
    if !runs_here() {
        return;
    }
    let link = link(LinkConfig::default());
    let (a, b) = udp_pair(&link);
    assert_eq!(arrivals(&link, &a, &b, 3, 100), [0, 1, 2]);
    link.set_udp(Udp::Blocked);
    assert_eq!(arrivals(&link, &a, &b, 3, 100), NO_PACKETS);
    assert_eq!(link.traffic(Direction::AToB).blocked, 3);
    link.set_udp(Udp::Open);
    assert_eq!(arrivals(&link, &a, &b, 2, 100), [0, 1]);
    link.set_udp(Udp::Blocked);
    let listener = link.b().enter(|| TcpListener::bind((link.b().address(), 0)));
    let listener = listener.expect("enter the namespace").expect("a port is free");
    let address = listener.local_addr().expect("get local address");
    let tcp = link.a().enter(|| TcpStream::connect(address)).expect("enter the namespace");
    assert!(tcp.is_ok(), "{tcp:?}");
}

#[test]
fn large_packets_vanish_in_an_mtu_black_hole_and_all_in_a_blackout() {
    if !runs_here() {
        return;
    }
    let link = link(LinkConfig::default());
    let (a, b) = udp_pair(&link);
    assert_eq!(arrivals(&link, &a, &b, 2, 1_472), [0, 1], "1,500 with its headers");
    link.shrink_mtu(1_280);
    assert_eq!(arrivals(&link, &a, &b, 2, 1_253), NO_PACKETS);
    assert_eq!(arrivals(&link, &a, &b, 2, 1_252), [0, 1]);
    assert_eq!(link.traffic(Direction::AToB).link.too_big, 2);
    link.black_out(Duration::from_secs(3_600));
    assert_eq!(arrivals(&link, &a, &b, 4, 100), NO_PACKETS);
    link.configure(Direction::AToB, |config| config.blackouts.clear());
    assert_eq!(arrivals(&link, &a, &b, 1, 100), [0]);
    assert_eq!(link.traffic(Direction::AToB).link.blacked_out, 4);
}

#[test]
fn nat_rebinding_changes_the_source_and_expires_the_old_mapping() {
    if !runs_here() {
        return;
    }
    let link = link(LinkConfig::default());
    let (a, b) = udp_pair(&link);
    let own = a.local_addr().expect("get local address");
    let seen = |link: &Emulator, alias: Option<NatMapping>| {
        link.set_alias(alias);
        a.send(b"where am I").expect("send");
        let (_, from) = receive(&b);
        b.send_to(b"there", from).expect("send");
        receive(&a);
        from
    };
    assert_eq!(seen(&link, None), own);
    let first = NatMapping { address: Ipv4Addr::new(10, 78, 0, 50), port_shift: 1_000 };
    let shifted = SocketAddr::from((first.address, own.port().wrapping_add(1_000)));
    assert_eq!(seen(&link, Some(first)), shifted);
    let second = NatMapping { address: own_v4(own), port_shift: 1 };
    assert_eq!(seen(&link, Some(second)), SocketAddr::from((own.ip(), own.port().wrapping_add(1))));
    b.send_to(b"too late", shifted).expect("send");
    let unmapped = || Ok(link.traffic(Direction::BToA).unmapped == 1);
    wait::for_true("the old mapping to take a datagram", LIMIT, unmapped).expect("it is gone");
}

fn own_v4(address: SocketAddr) -> Ipv4Addr {
    match address {
        SocketAddr::V4(address) => *address.ip(),
        SocketAddr::V6(address) => panic!("{address}"),
    }
}

#[test]
fn dropping_a_link_kills_its_processes() {
    if !runs_here() {
        return;
    }
    let ours = format!("nclink-{}-", std::process::id());
    let link = link(LinkConfig::default());
    let mut child =
        link.a().command("sleep").arg("1000").stdin(Stdio::null()).spawn().expect("spawn");
    wait::for_true("the child to be at its end of the link", LIMIT, || {
        let inside = fs::read_link(format!("/proc/{}/ns/net", child.id()))?;
        Ok(inside != fs::read_link("/proc/self/ns/net")?)
    })
    .expect("it enters");
    assert!(namespaces().iter().any(|name| name.starts_with(&ours)));
    drop(link);
    assert!(!child.wait().expect("wait for the child").success(), "it was killed");
}

#[test]
fn orphaned_namespaces_are_swept() {
    if !runs_here() {
        return;
    }
    // Name the network namespace after the PID of an exited process, so that it looks orphaned.
    // Reap the process only afterwards, or another test could sweep the namespace during its
    // creation.
    let mut dead = std::process::Command::new("true").spawn().expect("spawn");
    let orphan = format!("nclink-{}-0a", dead.id());
    novacron_tests::lab::namespace::NetNamespace::create(&orphan).expect("root can make one");
    dead.wait().expect("wait for the child");
    drop(link(LinkConfig::default()));
    assert!(!namespaces().contains(&orphan));
}

/// Checks rate limiting and packet loss only roughly, because accuracy depends on the machine's
/// speed. `novacron-link calibrate` measures the accuracy.
#[test]
fn rate_limit_and_loss_apply_to_kernel_traffic() {
    if !runs_here() {
        return;
    }
    const PACKETS: u8 = 40;
    // At 1.2 Mbit/s, a 1,500-byte packet takes 10 ms to transmit.
    let (rate, loss) = (Rate::mbps(1.2), Loss::percent(25.0));
    let link = link(LinkConfig { rate, loss, ..LinkConfig::default() });
    let (a, b) = udp_pair(&link);
    let start = Instant::now();
    let received = arrivals(&link, &a, &b, PACKETS, 1_472);
    assert!(start.elapsed() >= MS(10 * u64::from(PACKETS - 1)), "the rate limit was exceeded");
    let lost = link.traffic(Direction::AToB).link.lost;
    assert!((4..=16).contains(&lost), "{lost} packets lost");
    assert_eq!(received.len() as u64 + lost, u64::from(PACKETS));
}

#[test]
fn an_end_that_changes_its_address_is_reached_at_the_new_one() {
    if !runs_here() {
        return;
    }
    let link = link(LinkConfig::default());
    let any = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
    let a = link.a().enter(any).expect("enter the namespace").expect("a port is free");
    let (_, b) = udp_pair(&link);
    let to = b.local_addr().expect("get local address");
    let seen_from = || {
        a.send_to(b"here I am", to).expect("there is a route");
        let (_, from) = receive(&b);
        b.send_to(b"I see", from).expect("there is a route");
        a.set_read_timeout(Some(LIMIT)).expect("set read timeout");
        receive(&a);
        from.ip()
    };
    assert_eq!(seen_from(), link.a().address());
    let other = Ipv4Addr::new(10, 78, 0, 33);
    link.a().add_address(other).expect("it is free");
    link.a().remove_address(link.a().address()).expect("it was there");
    assert_eq!(seen_from(), other);
}

#[test]
fn ctrl_c_takes_the_link_down() {
    if !runs_here() {
        return;
    }
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_novacron-link"))
        .args(["run", "--rate", "10"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("spawn");
    let mut output = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    // `novacron-link` prints two lines and then waits for a signal.
    let line = output.nth(1).expect("two lines of output").expect("it is text");
    let ours = format!("nclink-{}-", child.id());
    assert!(line.contains(&ours), "{line}");
    assert_eq!(namespaces().iter().filter(|name| name.starts_with(&ours)).count(), 2);
    let pid =
        Pid::from_raw(i32::try_from(child.id()).expect("a pid fits")).expect("it is not zero");
    kill_process(pid, Signal::INT).expect("it runs");
    assert_eq!(child.wait().expect("wait for the child").code(), Some(130));
    assert!(!namespaces().iter().any(|name| name.starts_with(&ours)));
}
