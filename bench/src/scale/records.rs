//! Registers hosts, and optionally their VMs, by sending commands to the leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    ClusterCommand, HostCommand, NewToken, NewVm, Redemption, StartPolicy, VmCommand,
};
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory, HostPlatform};
use novacron_protocol::site::{SITE_LABEL, SiteSpec};
use novacron_protocol::vm::{VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, Digest, Generation, HostId, ImageId, Labels, LocalName, ObjectId, OperationId,
    Timestamp, TokenId, VcpuCount, VmId,
};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::consensus::quic::{Dialer, Quic};

pub(crate) const VMS_PER_HOST: u32 = 10;
/// Number of concurrent clients that register the benchmark's hosts and VMs.
const FILLERS: usize = 128;
/// Environment variable that raises the heartbeat timeout. The hosts of [`fill`] have no agents and
/// would otherwise be marked as disconnected.
pub(crate) const LONG_DISCONNECT_TIMEOUT: (&str, &str) =
    ("NOVACRON_AGENTS__DISCONNECT_AFTER_MS", "3600000");

/// Lets `hosts` hosts join the cluster. Returns the clients that it used.
pub(super) async fn register(dialer: &Dialer, leader: SocketAddr, hosts: u32) -> Result<Vec<Quic>> {
    let mut clients = Vec::new();
    for number in 0..FILLERS {
        clients.push(dialer.client(leader, number).await?);
    }
    let token = NewToken::unnamed(
        TokenId::from_uuid(Uuid::from_u128(1)),
        TokenSpec::new(JoinRole::Host, SECRET, Timestamp(u64::MAX), hosts),
    );
    apply(&clients[0], Command::create(token.clone())).await?;
    let mut joins = JoinSet::new();
    for (first, client) in (1..).zip(clients) {
        let token = token.id;
        joins.spawn(async move {
            for number in (first..=hosts).step_by(FILLERS) {
                let (host, name) = (host_id(number), format!("h{number}"));
                let join = Redemption {
                    token,
                    secret: SECRET,
                    role: JoinRole::Host,
                    key: Digest::of(name.as_bytes()),
                    name: name.parse()?,
                    host,
                    member: None,
                };
                apply(&client, Command::Cluster(ClusterCommand::Redeem(join))).await?;
            }
            Ok(client)
        });
    }
    joins.join_all().await.into_iter().collect()
}

/// Moves each host `n` of `hosts` to a new site `sN`.
pub(super) async fn make_sites(dialer: &Dialer, leader: SocketAddr, hosts: u32) -> Result<()> {
    let client = dialer.client(leader, 0).await?;
    for number in 1..=hosts {
        let (id, site) = (ObjectId::from_uuid(Uuid::now_v7()), format!("s{number}"));
        apply(&client, Command::create(Manifest::new(id, site.parse()?, SiteSpec::default())))
            .await?;
        let spec = HostSpec {
            labels: Some(Labels::default().with(SITE_LABEL, Some(&site))),
            ..HostSpec::default()
        };
        apply(
            &client,
            Command::update(
                Manifest::new(host_id(number), format!("h{number}").parse()?, spec),
                None,
            ),
        )
        .await?;
    }
    Ok(())
}

fn inventory(number: u32, capacity: HostCapacity) -> Result<HostInventory> {
    let labels = [format!("host=h{number}"), format!("rack=r{}", number / 40)];
    Ok(HostInventory {
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        hypervisor: "QEMU 7.2.0 via libvirt 9.0.0 (kvm)".to_owned(),
        labels: Labels::from_pairs(labels.iter().map(String::as_str))?,
        ..HostInventory::new(format!("h{number}").parse()?, capacity)
    })
}

/// The inventory of a simulated agent, with as many CPU models and machine types as QEMU has.
pub(super) fn connected_inventory(number: u32) -> Result<HostInventory> {
    let names = |stem: &str, count: u32| -> Result<Vec<LocalName>, _> {
        (1..=count).rev().map(|version| format!("{stem}{version}").parse()).collect()
    };
    let machines = names("pc-q35-7.", 60)?;
    let platform = HostPlatform {
        kvm: true,
        cpu_models: names("Skylake-Server-v", 30 + number % 3)?,
        machine_aliases: [("q35".parse()?, machines[0].clone())].into(),
        machines,
        ..HostPlatform::default()
    };
    let capacity =
        HostCapacity { cpus: VcpuCount(32), memory: ByteCount::gib(96), disk: ByteCount::tib(4) };
    Ok(HostInventory { platform: Some(platform.into()), ..inventory(number, capacity)? })
}

/// Fills the cluster state with `hosts` fake hosts, each marked as connected and running ten VMs.
/// Returns the VMs by host number.
pub(crate) async fn fill(
    dialer: &Dialer,
    leader: SocketAddr,
    image: ImageId,
    hosts: u32,
) -> Result<BTreeMap<u32, Vec<VmId>>> {
    let clients = register(dialer, leader, hosts).await?;
    let mut fillers = JoinSet::new();
    for (first, client) in (1..).zip(clients) {
        fillers.spawn(async move {
            let mut placed = Vec::new();
            for number in (first..=hosts).step_by(FILLERS) {
                placed.push((number, fill_host(&client, image, number).await?));
            }
            anyhow::Ok(placed)
        });
    }
    let mut placement = BTreeMap::new();
    while let Some(filled) = fillers.join_next().await {
        placement.extend(filled.context("a filler panicked")??);
    }
    Ok(placement)
}

async fn fill_host(client: &Quic, image: ImageId, number: u32) -> Result<Vec<VmId>> {
    let (host, name) = (host_id(number), format!("h{number}"));
    let capacity =
        HostCapacity { cpus: VcpuCount(256), memory: ByteCount::tib(1), disk: ByteCount::tib(16) };
    let inventory = inventory(number, capacity)?;
    let spec = HostSpec { labels: Some(inventory.labels.clone()), ..HostSpec::default() };
    apply(client, Command::update(Manifest::new(host, inventory.name.clone(), spec), None)).await?;
    apply(client, Command::Host(HostCommand::SetInventory { host, inventory })).await?;
    let hosts = vec![(host, Connectivity::Connected)];
    apply(client, Command::Host(HostCommand::SetConnectivity { hosts })).await?;
    let mut vms = Vec::new();
    for nth in 1..=VMS_PER_HOST {
        let vm = VmId::from_uuid(Uuid::now_v7());
        let app = (number * VMS_PER_HOST + nth) % 500;
        let spec = VmSpec {
            labels: Labels::from_pairs([format!("app=a{app}").as_str(), "tier=web"])?,
            // This benchmark assigns the VM to a host itself, but the cluster's scheduler may do so
            // first. Require the host's label, so that both choose the same host.
            host_labels: Labels::from_pairs([format!("host={name}").as_str()])?,
            ..VmSpec::new(VcpuCount(2), ByteCount::gib(2), image)
        };
        let new = NewVm {
            id: vm,
            name: format!("vm-{number}-{nth}").parse()?,
            spec: Box::new(spec),
            start: StartPolicy::Start,
            operation: OperationId::from_uuid(Uuid::now_v7()),
        };
        apply(client, Command::Vm(VmCommand::Create(new))).await?;
        // Assign the VM to the host. Ignore a rejection, because the cluster's scheduler may have
        // assigned the VM already.
        let _ = client.propose(Command::Vm(VmCommand::Place { vm, host })).await?;
        let revision = Generation(nth.into());
        let seen = ObservedVm::new(vm, revision, VmState::Running);
        apply(
            client,
            Command::Host(HostCommand::Observe { host, generation: revision, vms: vec![seen] }),
        )
        .await?;
        vms.push(vm);
    }
    Ok(vms)
}

async fn apply(client: &Quic, command: Command) -> Result<()> {
    client.propose(command).await?.map(drop).context("a command was refused")
}

pub(crate) fn host_id(number: u32) -> HostId {
    let first = 0x0190_0000_0000_7000_8000_0000_0000_0000;
    HostId::from_uuid(Uuid::from_u128(first + u128::from(number)))
}

const SECRET: Digest = Digest([5; 32]);
