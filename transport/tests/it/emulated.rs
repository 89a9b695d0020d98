//! Sessions that go through the worst on an emulated link: two network namespaces, the kernel's sockets, real time.
//! `driver/trials.rs` has the same in virtual time, a thousand times over.
//!
//! Root and `/dev/net/tun`, or nothing.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_emulator::{Alias, Emulator, Setup, Udp};
use novacron_link::{LinkConfig, Loss, Rate};
use novacron_protocol::wire::Class;
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_transport::{Endpoint, EndpointOptions, IdentityStore, Session, Tcp, Way};
use tokio::runtime::Runtime;

use crate::cluster::{Cluster, accept_session, member, soon, until};
use crate::ways::numbers_survive;

const SECOND: Duration = Duration::from_secs(1);
const PORT: u16 = 7_000;

/// A host's session to a member at the other end of a link.
struct Scene {
    link: Arc<Emulator>,
    host: Session,
    member: Session,
    /// Each end's sockets and tasks.
    runtimes: [Option<Runtime>; 2],
    _endpoints: [Endpoint; 2],
}

enum Dialled {
    Plainly,
    ForBulk,
}

/// Runs `test` unless it cannot run here.
fn on_a_link(name: &str, dialled: Dialled, test: impl AsyncFnOnce(&mut Scene)) {
    if !Path::new("/dev/net/tun").exists() {
        eprintln!("{name}: skipped: there is no /dev/net/tun");
        return;
    }
    match acquire_for_test(&format!("emulated::{name}")) {
        Ok(Privilege::Root) => {}
        Ok(Privilege::Delegated) => return,
        Err(error) => return eprintln!("{name}: skipped: {error:#}"),
    }
    let runtimes = Runtime::new().unwrap().block_on(async {
        let mut scene = Scene::new(dialled).await;
        test(&mut scene).await;
        scene.runtimes
    });
    runtimes.into_iter().flatten().for_each(Runtime::shutdown_background);
}

impl Scene {
    async fn new(dialled: Dialled) -> Self {
        let loss = Loss::percent(0.5);
        let path = LinkConfig::path(Rate::mbps(20.0), Duration::from_millis(40), loss, 1.0);
        let link = Arc::new(Setup::symmetric(path, 1).create().unwrap());
        let cluster = Cluster::new();
        let runtimes = [false, true].map(|far| {
            // A thread that is left over after a failure must not keep the link.
            let link = Arc::downgrade(&link);
            let end = move || {
                let link = link.upgrade().expect("threads begin while there is a link");
                (if far { link.b() } else { link.a() }).join_thread().unwrap();
            };
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .on_thread_start(end)
                .build();
            runtime.unwrap()
        });
        let listen = SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT));
        let options = EndpointOptions { tcp: Tcp::Served, ..Default::default() };
        let bind = |identity| {
            let (store, options) = (IdentityStore::new(identity), options.clone());
            async move { Endpoint::bind(listen, store, options).unwrap() }
        };
        let near = runtimes[0].spawn(bind(cluster.host(1))).await.unwrap();
        let far = runtimes[1].spawn(bind(cluster.member(1))).await.unwrap();
        let accepting = far.clone();
        let accepted = runtimes[1].spawn(async move { accept_session(&accepting).await });
        let (dialling, address) = (near.clone(), (link.b().address(), PORT).into());
        let dialled = runtimes[0].spawn(async move {
            match dialled {
                Dialled::Plainly => dialling.connect(address, member(1)).await,
                Dialled::ForBulk => dialling.connect_for_bulk(address, member(1)).await,
            }
        });
        let (host, member) = (dialled.await.unwrap().unwrap(), accepted.await.unwrap());
        Self { link, host, member, runtimes: runtimes.map(Some), _endpoints: [near, far] }
    }

    async fn goes_on(&self) {
        let received = || [&self.host, &self.member].map(|session| session.stats().received_bytes);
        let before = received();
        until(|| received().iter().zip(before).all(|(now, then)| *now > then + 50_000)).await;
    }
}

/// Numbers go both ways while `events` happen, and both ends hear more afterwards.
fn survives(name: &str, dialled: Dialled, events: impl AsyncFnOnce(&Scene)) {
    on_a_link(name, dialled, async |scene| {
        numbers_survive([&scene.host, &scene.member], Class::Bulk, async {
            scene.goes_on().await;
            events(scene).await;
            scene.goes_on().await;
        })
        .await;
    });
}

#[test]
fn another_address() {
    survives("another_address", Dialled::Plainly, async |scene| {
        let near = scene.link.a();
        near.add_address(Ipv4Addr::new(10, 78, 0, 9)).unwrap();
        near.remove_address(near.address()).unwrap();
        until(|| scene.member.remote_addr().ip() == Ipv4Addr::new(10, 78, 0, 9)).await;
    });
}

#[test]
fn a_nat_that_forgets() {
    survives("a_nat_that_forgets", Dialled::Plainly, async |scene| {
        for port_shift in [100, 200, 300] {
            let address = Ipv4Addr::new(10, 78, 0, 77);
            scene.link.set_alias(Some(Alias { address, port_shift }));
            until(|| scene.member.remote_addr().port() == PORT + port_shift).await;
        }
    });
}

#[test]
fn large_packets_vanish() {
    survives("large_packets_vanish", Dialled::Plainly, async |scene| {
        until(|| scene.host.stats().mtu_bytes > 1_400).await;
        scene.link.shrink_mtu(1_300);
        until(|| scene.host.stats().mtu_bytes <= 1_272).await;
    });
}

#[test]
fn half_a_minute_of_darkness() {
    survives("half_a_minute_of_darkness", Dialled::ForBulk, async |scene| {
        scene.link.black_out(30 * SECOND);
        tokio::time::sleep(30 * SECOND).await;
    });
}

#[test]
fn udp_blocked_half_way() {
    survives("udp_blocked_half_way", Dialled::Plainly, async |scene| {
        scene.link.set_udp(Udp::Blocked);
        until(|| scene.host.stats().way == Way::Tunnel).await;
        scene.goes_on().await;
        scene.link.set_udp(Udp::Open);
        until(|| scene.host.stats().way == Way::Udp).await;
    });
}

/// As by `kill -9`, or with its power: no goodbye.
#[test]
fn a_peer_that_is_gone() {
    on_a_link("a_peer_that_is_gone", Dialled::Plainly, async |scene| {
        let Scene { host, member, runtimes, .. } = scene;
        let sending = async { while host.send(Class::Bulk, &vec![7_u8; 10_000]).await.is_ok() {} };
        let end = async {
            for _ in 0..20 {
                member.recv_class(Class::Bulk).await.unwrap();
            }
            runtimes[1].take().unwrap().shutdown_background();
        };
        let began = Instant::now();
        soon(async { tokio::join!(sending, end) }).await;
        assert!(began.elapsed() < 30 * SECOND, "{:?}", began.elapsed());
    });
}
