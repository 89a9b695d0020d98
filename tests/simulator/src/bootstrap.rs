//! The initial cluster state: one voter, the other members joining, registered hosts and one image.

use novacron_controlplane::raft::{HardState, StoredSnapshot};
use novacron_controlplane_core::apply::RestoreParams;
use novacron_controlplane_core::command::NewUser;
use novacron_controlplane_core::command::{
    ClusterCommand, ImageCommand, NewImage, PeerCommand, Redemption,
};
use novacron_controlplane_core::resources::federation::peer::PeerClusterSpec;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::member::MemberSpec;
use novacron_controlplane_core::resources::pool::StoragePoolSpec;
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, Rejection, State};
use novacron_protocol::federation::peer::PeerContact;
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::scheduling::rules::Taint;
use novacron_protocol::storage::image::{FileRole, ImageBoot, ImageFile};
use novacron_protocol::storage::pool::{
    LockSupport, PoolBackend, PoolHealth, PoolReport, PoolSettings,
};
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, ClusterId, Digest, HostId, ImageId, Labels, MemberId, Name, ObjectId, OperationId,
    Term, Timestamp, TokenId, UserId,
};
use uuid::Uuid;

use crate::case::{Scenario, TestCase};
use crate::env::release;

const SECRET: Digest = Digest([1; 32]);

/// The snapshot and hard state with which the first member starts.
pub fn first_snapshot(case: &TestCase) -> (StoredSnapshot, HardState) {
    StoredSnapshot::single_voter(&first_state(case), MemberId(1), Term(1))
        .expect("the initial state is small")
}

pub fn first_state(case: &TestCase) -> State {
    let TestCase { cluster, members, hosts, has_shared_pool, .. } = *case;
    let mut state = State::default();
    let mut apply = |command| {
        let index = state.applied().next();
        let applied = state.apply(index, &release::envelope(Timestamp(1), command));
        applied.expect("bootstrap commands are valid");
    };
    apply(initialise(cluster_id(cluster)));
    apply(Command::Image(ImageCommand::Import(image(case.scenario))));
    for role in [JoinRole::Member, JoinRole::Host] {
        let (secret, expires_at, uses) = (SECRET, Timestamp(u64::MAX), 100);
        let spec = TokenSpec::new(role, secret, expires_at, uses);
        let token = Manifest::unnamed(token(role), spec);
        apply(Command::create(token));
    }
    for number in 2..=members {
        let number = u8::try_from(number).expect("there are a few members");
        let name = member_name(number);
        let host = HostId::from_uuid(Uuid::nil());
        apply(redeem(JoinRole::Member, number, name, host, Some(addresses(number))));
    }
    for node in 0..hosts {
        let number = u8::try_from(100 + node).expect("there are a few hosts");
        apply(redeem(JoinRole::Host, number, host_name(node), host_id(cluster, node), None));
        apply(Command::update(host(cluster, node, Vec::new()), None));
    }
    if has_shared_pool {
        apply(Command::create(pool()));
    }
    state
}

/// The commands with which a reinstalled host joins again. `nonce` gives it a new token and key.
pub fn rejoin(node: usize, nonce: Uuid) -> [Command; 2] {
    let (token, role, host) = (TokenId::from_uuid(nonce), JoinRole::Host, host_id(0, node));
    let (secret, expires_at, key) = (SECRET, Timestamp(u64::MAX), Digest::of(nonce.as_bytes()));
    let spec = TokenSpec { host: Some(host), ..TokenSpec::new(role, secret, expires_at, 1) };
    let join = Redemption { token, secret, role, key, name: host_name(node), host, member: None };
    [Command::create(Manifest::unnamed(token, spec)), ClusterCommand::Redeem(join).into()]
}

/// Restores the control plane from `backup` at time `at`, on one new member.
///
/// # Errors
/// If the state machine refuses the backup.
pub fn restore(backup: State, at: Timestamp) -> Result<State, Rejection> {
    let (member, images) = (first_member(backup.first_member_after(at)), [image_id()].into());
    backup.restored(&RestoreParams { at, trusts_clock: false, member, admin: admin(), images })
}

pub fn cluster_id(cluster: usize) -> ClusterId {
    ClusterId::from_uuid(Uuid::from_u128(cluster as u128 + 1))
}

pub fn host_id(cluster: usize, node: usize) -> HostId {
    HostId::from_uuid(Uuid::from_u64_pair(cluster as u64, node as u64 + 1))
}

/// The command that lets `cluster` migrate VMs into the default project.
pub fn add_peer(cluster: ClusterId) -> Command {
    let [name, project, role] =
        ["peer", "default", "operator"].map(|it| it.parse().expect("the name is valid"));
    let spec = PeerClusterSpec { projects: [project].into(), role, accept_migrations: true };
    let contact =
        PeerContact { trust: TrustBundle::first(vec![1]), addresses: vec![addresses(1).cluster] };
    PeerCommand::Add { manifest: Box::new(Manifest::new(cluster, name, spec)), contact }.into()
}

pub fn host_name(node: usize) -> Name {
    format!("h{}", node + 1).parse().expect("the name is valid")
}

/// Returns the settings of a host. Each rack has two hosts.
pub fn host(cluster: usize, node: usize, taints: Vec<Taint>) -> Manifest<HostSpec> {
    let labels = Labels::from_pairs(["site=a", &format!("rack=r{}", node / 2)]);
    let spec = HostSpec {
        taints,
        labels: Some(labels.expect("the labels are valid")),
        ..HostSpec::default()
    };
    Manifest::new(host_id(cluster, node), host_name(node), spec)
}

/// The shared pool of test cases that have one.
pub fn pool() -> Manifest<StoragePoolSpec> {
    let settings = PoolSettings::new(PoolBackend::SharedDirectory { path: "/shared".to_owned() });
    let name = "shared".parse().expect("the name is valid");
    let id = ObjectId::from_uuid(Uuid::from_u128(1));
    Manifest::new(id, name, StoragePoolSpec::new(settings))
}

/// What every host reports about the shared pool.
pub fn pool_report() -> PoolReport {
    let ready = PoolReport::new(pool().id, PoolHealth::Ready);
    PoolReport { token: Some(ready.id), locks: LockSupport::Working, ..ready }
}

pub fn image_id() -> ImageId {
    ImageId(Digest([7; 32]))
}

fn image(scenario: Scenario) -> NewImage {
    let has_disk = scenario == Scenario::Data;
    let file = ImageFile {
        role: if has_disk { FileRole::RawDisk } else { FileRole::Kernel },
        digest: Digest([8; 32]),
        size: ByteCount::mib(8),
        virtual_size: ByteCount::mib(if has_disk { 8 } else { 0 }),
    };
    NewImage {
        name: "tiny".parse().expect("the name is valid"),
        labels: Labels::default(),
        boot: ImageBoot { image: image_id(), files: vec![file], cmdline: String::new() },
        size: ByteCount::mib(8),
        holder: MemberId(1),
        operation: OperationId::from_uuid(Uuid::from_u128(1)),
    }
}

fn token(role: JoinRole) -> TokenId {
    TokenId::from_uuid(Uuid::from_u128(if role == JoinRole::Member { 1 } else { 2 }))
}

fn redeem(
    role: JoinRole,
    number: u8,
    name: Name,
    host: HostId,
    member: Option<MemberAddresses>,
) -> Command {
    let (token, secret, key) = (token(role), SECRET, Digest([number; 32]));
    Command::Cluster(ClusterCommand::Redeem(Redemption {
        token,
        secret,
        role,
        key,
        name,
        host,
        member,
    }))
}

fn initialise(cluster: ClusterId) -> Command {
    Command::Cluster(ClusterCommand::Initialise {
        cluster,
        name: "simulated".parse().expect("the name is valid"),
        member: first_member(MemberId(1)),
        admin: admin(),
    })
}

pub fn first_member(id: MemberId) -> Manifest<MemberSpec> {
    Manifest::new(id, member_name(1), MemberSpec { addresses: addresses(1), key: Digest([1; 32]) })
}

pub fn admin() -> NewUser {
    let name = "admin".parse().expect("the name is valid");
    NewUser { id: UserId::from_uuid(Uuid::from_u128(1)), name, secret: SECRET }
}

fn member_name(number: u8) -> Name {
    format!("m{number}").parse().expect("the name is valid")
}

fn addresses(number: u8) -> MemberAddresses {
    let at = |port| ([10, 0, 0, number], port).into();
    MemberAddresses { cluster: at(1), api: at(2) }
}
