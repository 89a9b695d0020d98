//! Sessions under network faults on an emulated link, with real sockets in two network namespaces.
//! The driver's fault tests cover the same cases in virtual time.
//!
//! Skipped without root and `/dev/net/tun`.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use novacron_emulator::{Emulator, NatMapping, Setup, Udp};
use novacron_link::{LinkConfig, Loss, Rate};
use novacron_protocol::wire::TrafficClass;
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_transport::{
    Endpoint, EndpointOptions, IdentityStore, PacketTransport, Session, TcpListen,
};
use tokio::runtime::Runtime;

use crate::cluster::{Cluster, accept_session, soon, until};
use crate::fallback::assert_lossless_during;

const SECOND: Duration = Duration::from_secs(1);
const PORT: u16 = 7_000;

/// Both ends of a session between a host and a control-plane member, over an emulated network link.
struct EmulatedPair {
    link: Arc<Emulator>,
    host: Session,
    member: Session,
    /// Tokio runtimes of the host and the member, each running in its own network namespace.
    runtimes: [Option<Runtime>; 2],
    _endpoints: [Endpoint; 2],
}

enum SessionKind {
    General,
    Bulk,
}

/// Runs `test` on an emulated link.
fn on_a_link(kind: SessionKind, test: impl AsyncFnOnce(&mut EmulatedPair)) {
    if acquire_for_test().expect("run the test as root") == Privilege::Delegated {
        return;
    }
    let runtimes = Runtime::new().unwrap().block_on(async {
        let mut harness = EmulatedPair::new(kind).await;
        test(&mut harness).await;
        harness.runtimes
    });
    runtimes.into_iter().flatten().for_each(Runtime::shutdown_background);
}

impl EmulatedPair {
    async fn new(kind: SessionKind) -> Self {
        let loss = Loss::percent(0.5);
        let path = LinkConfig::path(Rate::mbps(20.0), Duration::from_millis(40), loss, 1.0);
        let link = Arc::new(Setup::symmetric(path, 1).create().unwrap());
        let cluster = Cluster::new();
        let runtimes = [false, true].map(|far| {
            // Use a weak reference, so that the emulated link is removed even if a failed test
            // leaks a runtime thread.
            let link = Arc::downgrade(&link);
            let end = move || {
                let link = link.upgrade().expect("the link outlives thread startup");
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
        let options = EndpointOptions { tcp: TcpListen::Enabled, ..Default::default() };
        let bind = |identity| {
            let (store, options) = (IdentityStore::new(identity), options.clone());
            async move { Endpoint::bind(listen, store, options).unwrap() }
        };
        let near = runtimes[0].spawn(bind(cluster.host(1))).await.unwrap();
        // Bulk sessions connect two hosts. A member gives up on a silent host much sooner.
        let far = match kind {
            SessionKind::General => cluster.member(1),
            SessionKind::Bulk => cluster.host(2),
        };
        let peer = Some(far.peer());
        let far = runtimes[1].spawn(bind(far)).await.unwrap();
        let accepting = far.clone();
        let accepted = runtimes[1].spawn(async move { accept_session(&accepting).await });
        let (dialling, address) = (near.clone(), (link.b().address(), PORT).into());
        let dialled = runtimes[0].spawn(async move {
            match kind {
                SessionKind::General => dialling.connect(address, peer).await,
                SessionKind::Bulk => dialling.connect_for_bulk(address, peer).await,
            }
        });
        let (host, member) = (dialled.await.unwrap().unwrap(), accepted.await.unwrap());
        Self { link, host, member, runtimes: runtimes.map(Some), _endpoints: [near, far] }
    }

    async fn wait_for_progress(&self) {
        let received = || [&self.host, &self.member].map(|session| session.stats().received_bytes);
        let before = received();
        until(|| received().iter().zip(before).all(|(now, then)| *now > then + 50_000)).await;
    }
}

/// Streams numbered messages both ways during `events`, and checks that traffic continues
/// afterwards.
fn survives(kind: SessionKind, events: impl AsyncFnOnce(&EmulatedPair)) {
    on_a_link(kind, async |harness| {
        assert_lossless_during([&harness.host, &harness.member], TrafficClass::Bulk, async {
            harness.wait_for_progress().await;
            events(harness).await;
            harness.wait_for_progress().await;
        })
        .await;
    });
}

#[test]
fn survives_address_change() {
    survives(SessionKind::General, async |harness| {
        let near = harness.link.a();
        near.add_address(Ipv4Addr::new(10, 78, 0, 9)).unwrap();
        near.remove_address(near.address()).unwrap();
        until(|| harness.member.remote_addr().ip() == Ipv4Addr::new(10, 78, 0, 9)).await;
    });
}

#[test]
fn survives_nat_rebinding() {
    survives(SessionKind::General, async |harness| {
        for port_shift in [100, 200, 300] {
            let address = Ipv4Addr::new(10, 78, 0, 77);
            harness.link.set_alias(Some(NatMapping { address, port_shift }));
            until(|| harness.member.remote_addr().port() == PORT + port_shift).await;
        }
    });
}

#[test]
fn survives_mtu_black_hole() {
    survives(SessionKind::General, async |harness| {
        until(|| harness.host.stats().mtu_bytes > 1_400).await;
        harness.link.shrink_mtu(1_300);
        until(|| harness.host.stats().mtu_bytes <= 1_272).await;
    });
}

#[test]
fn survives_udp_being_blocked() {
    survives(SessionKind::General, async |harness| {
        harness.link.set_udp(Udp::Blocked);
        until(|| harness.host.stats().transport == PacketTransport::Tunnel).await;
        harness.wait_for_progress().await;
        harness.link.set_udp(Udp::Open);
        until(|| harness.host.stats().transport == PacketTransport::Udp).await;
    });
}

/// The peer disappears without closing, as after `kill -9` or power loss.
#[test]
fn crashed_peer_is_detected() {
    on_a_link(SessionKind::General, async |harness| {
        let EmulatedPair { host, member, runtimes, .. } = harness;
        let sending =
            async { while host.send(TrafficClass::Bulk, &vec![7_u8; 10_000]).await.is_ok() {} };
        let end = async {
            for _ in 0..20 {
                member.recv_class(TrafficClass::Bulk).await.unwrap();
            }
            runtimes[1].take().unwrap().shutdown_background();
        };
        soon(async { tokio::join!(sending, end) }).await;
    });
}

mod long {
    use super::*;

    #[test]
    fn bulk_session_survives_30_s_outage() {
        survives(SessionKind::Bulk, async |harness| {
            harness.link.black_out(30 * SECOND);
            tokio::time::sleep(30 * SECOND).await;
        });
    }
}
