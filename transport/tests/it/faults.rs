//! Packet faults of failure drills.

use std::time::{Duration, Instant};

use novacron_protocol::Millis;
use novacron_protocol::wire::TrafficClass::Command;
use novacron_protocol::wire::fault::PacketFault;
use novacron_transport::{FAULT_START_DELAY, Session};

use crate::cluster::{SessionPair, soon, until};

/// Returns sessions whose host has an active fault.
async fn faulty(fault: &PacketFault) -> SessionPair {
    let pair = SessionPair::new().await;
    pair.host_endpoint.start_fault(fault.clone());
    until(|| pair.host_endpoint.has_fault()).await;
    pair
}

fn fault(duration_ms: u64, loss_percent: u8, delay_ms: u64) -> PacketFault {
    let drill = "00000001-0000-7000-8000-000000000000".parse().unwrap();
    let (duration, delay) = (Millis(duration_ms), Millis(delay_ms));
    PacketFault { drill, duration, loss_percent, delay, exempt: Vec::new() }
}

#[tokio::test]
async fn isolated_endpoint_neither_sends_nor_receives_until_the_fault_expires() {
    let ends = Instant::now() + FAULT_START_DELAY + Duration::from_millis(1_500);
    let pair = faulty(&fault(1_500, 100, 0)).await;
    let arrival = async |from: &Session, to: &Session| {
        from.send(Command, &7_u8).await.unwrap();
        soon(to.recv()).await.unwrap();
        Instant::now()
    };
    let (outgoing, incoming) =
        tokio::join!(arrival(&pair.host, &pair.member), arrival(&pair.member, &pair.host));
    assert!(outgoing >= ends && incoming >= ends);
}

#[tokio::test]
async fn peer_ends_an_isolation_early() {
    let fault = fault(600_000, 100, 0);
    let pair = faulty(&fault).await;
    let (host, member) = (&pair.host_endpoint, &pair.member_endpoint);
    member.end_fault(fault.drill, &[host.local_addr()]).await;
    until(|| !host.has_fault()).await;
}

#[tokio::test]
async fn delayed_packets_arrive_late() {
    let pair = faulty(&fault(600_000, 0, 300)).await;
    let sent = Instant::now();
    pair.host.send(Command, &7_u8).await.unwrap();
    soon(pair.member.recv()).await.unwrap();
    assert!(sent.elapsed() >= Duration::from_millis(300) && pair.host_endpoint.has_fault());
}
