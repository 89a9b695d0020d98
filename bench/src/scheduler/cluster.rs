//! A cluster state that is built by applying commands, as a member does.

use anyhow::{Context, Result};
use novacron_controlplane_core::command::{
    ClusterCommand, HostCommand, ImageCommand, NewImage, NewUser, NewVm, Redemption, StartPolicy,
    VmCommand,
};
use novacron_controlplane_core::resources::member::MemberSpec;
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory};
use novacron_protocol::storage::image::{FileRole, ImageBoot, ImageFile};
use novacron_protocol::vm::{VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, ClusterId, Digest, HostId, ImageId, Labels, LogIndex, MemberId, OperationId,
    Timestamp, TokenId, UserId, VcpuCount, VmId,
};
use uuid::Uuid;

/// The number of images in a cluster.
pub(super) const IMAGES: u8 = 8;
const SECRET: Digest = Digest([5; 32]);

pub(super) fn image(number: u8) -> ImageId {
    ImageId(Digest([number + 1; 32]))
}

/// Returns the inventory of host `number`, whose disk space never runs out.
pub(super) fn inventory(number: usize, cpus: u32, memory: ByteCount) -> Result<HostInventory> {
    let capacity = HostCapacity { cpus: VcpuCount(cpus), memory, disk: ByteCount::tib(100) };
    Ok(HostInventory {
        address: Some(([10, 1, (number >> 8) as u8, number as u8], 7412).into()),
        ..HostInventory::new(format!("h{number}").parse()?, capacity)
    })
}

#[derive(Debug, Clone)]
pub(super) struct Cluster {
    pub(super) state: State,
    /// The time of the next command.
    pub(super) now: Timestamp,
}

impl Cluster {
    pub(super) fn new() -> Result<Self> {
        let mut cluster = Self { state: State::default(), now: Timestamp(1_000_000) };
        let address = |port| ([10, 0, 0, 1], port).into();
        let addresses = MemberAddresses { cluster: address(7410), api: address(7411) };
        let id = cluster.next_id();
        cluster.apply(ClusterCommand::Initialise {
            cluster: ClusterId::from_uuid(id),
            name: "bench".parse()?,
            member: Manifest::new(
                MemberId(1),
                "m1".parse()?,
                MemberSpec { addresses, key: SECRET },
            ),
            admin: NewUser { id: UserId::from_uuid(id), name: "admin".parse()?, secret: SECRET },
        })?;
        for number in 0..IMAGES {
            let (image, size) = (image(number), ByteCount::mib(8));
            let (role, virtual_size) = (FileRole::Kernel, ByteCount::ZERO);
            let files = vec![ImageFile { role, digest: image.0, size, virtual_size }];
            cluster.apply(ImageCommand::Import(NewImage {
                name: format!("image-{number}").parse()?,
                labels: Labels::default(),
                boot: ImageBoot { image, files, cmdline: "console=ttyS0".into() },
                size,
                holder: MemberId(1),
                operation: OperationId::from_uuid(cluster.next_id()),
            }))?;
        }
        Ok(cluster)
    }

    /// Returns an id for the next command. Like a UUIDv7, it ascends and ends in random bits.
    pub(super) fn next_id(&self) -> Uuid {
        let index = self.state.applied().0 + 1;
        Uuid::from_u64_pair(index, index.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    pub(super) fn apply(&mut self, command: impl Into<Command>) -> Result<()> {
        let index = LogIndex(self.state.applied().0 + 1);
        let applied = self.state.apply(index, &Envelope::system(self.now, command.into()));
        applied.map(drop).context("a command was refused")
    }

    /// Adds a connected host, and assigns it the labels in its `inventory`.
    pub(super) fn add_host(&mut self, inventory: HostInventory) -> Result<HostId> {
        let (id, role) = (self.next_id(), JoinRole::Host);
        let (token, host) = (TokenId::from_uuid(id), HostId::from_uuid(id));
        let expires_at = Timestamp(self.now.0 + 60_000);
        let spec = TokenSpec {
            host_labels: inventory.labels.clone(),
            ..TokenSpec::new(role, SECRET, expires_at, 1)
        };
        self.apply(Command::create(Manifest::unnamed(token, spec)))?;
        let (key, name) = (Digest(blake3::hash(id.as_bytes()).into()), inventory.name.clone());
        let redemption = Redemption { token, secret: SECRET, role, key, name, host, member: None };
        self.apply(ClusterCommand::Redeem(redemption))?;
        self.apply(HostCommand::SetInventory { host, inventory })?;
        self.apply(HostCommand::SetConnectivity { hosts: vec![(host, Connectivity::Connected)] })?;
        Ok(host)
    }

    /// Creates a VM without a host.
    pub(super) fn create(&mut self, name: &str, spec: VmSpec) -> Result<VmId> {
        let (id, operation) =
            (VmId::from_uuid(self.next_id()), OperationId::from_uuid(self.next_id()));
        let (name, spec, start) = (name.parse()?, Box::new(spec), StartPolicy::Start);
        self.apply(VmCommand::Create(NewVm { id, name, spec, start, operation }))?;
        Ok(id)
    }

    /// Places a VM and reports it as running. Fails if that breaks a hard constraint.
    pub(super) fn place(&mut self, vm: VmId, host: HostId) -> Result<()> {
        self.apply(VmCommand::Place { vm, host })?;
        let generation = self.vm(vm)?.status.revision;
        let vms = vec![ObservedVm::new(vm, generation, VmState::Running)];
        self.apply(HostCommand::Observe { host, generation, vms })
    }

    pub(super) fn vm(&self, id: VmId) -> Result<&Vm> {
        self.state.vm(id).with_context(|| format!("VM {id} does not exist"))
    }
}
