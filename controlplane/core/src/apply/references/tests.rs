//! Deletes and renames the target of every declared reference.

use novacron_protocol::backup::catalog::{BackupConsistency, BackupMetadata, BackupOrigin};
use novacron_protocol::federation::recovery::{PlanVm, RecoveryPlanSpec};
use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::identity::project::ProjectSpec;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::import::source::ImportSourceSpec;
use novacron_protocol::network::NetworkPort;
use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::scheduling::cloud::SecretRef;
use novacron_protocol::scheduling::policy::SchedulingPolicySpec;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::storage::image::{FileRole, ImageBoot, ImageFile};
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{ByteCount, Digest, ImageId, Timestamp, VcpuCount};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::resources::actor::Actor;
use crate::resources::alert::ReceiverSpec;
use crate::resources::backup::catalog::BackupSpec;
use crate::resources::backup::repository::RepositorySpec;
use crate::resources::backup::schedule::{ScheduleAuthor, ScheduleSpec};
use crate::resources::blueprint::{BlueprintRevision, StoredBlueprint, StoredGitSource};
use crate::resources::federation::peer::{PeerClusterSpec, PeerTokenSpec};
use crate::resources::federation::recovery::PlanMember;
use crate::resources::host::HostSpec;
use crate::resources::identity::access::{BindingSpec, RoleSpec, Subject};
use crate::resources::identity::api_token::ApiTokenSpec;
use crate::resources::identity::secret::SecretSpec;
use crate::resources::image::ImageSpec;
use crate::resources::pool::StoragePoolSpec;
use crate::resources::scheduling::group::InstanceGroupSpec;
use crate::resources::token::TokenSpec;
use crate::resources::user::{UserKind, UserSpec};
use crate::state::State;
use crate::state::references::REFERENCES;
use crate::store::Manifest;

/// The id of every object. Each state has at most one object of a kind.
const ID: &str = "00000000-0000-7000-8000-000000000001";
const IMAGE: ImageId = ImageId(Digest([1; 32]));

fn parse<T: std::str::FromStr>(text: &str) -> T {
    text.parse().ok().expect("the text is valid")
}

fn decode<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// Stores an object named `x`, without any check.
fn put<S: Kind>(state: &mut State, spec: S, edit: impl FnOnce(&mut S::Status)) -> ResourceId {
    let id = ID.parse().unwrap_or_else(|_| parse(&IMAGE.to_string()));
    let mut object =
        Transaction::new(state, &Actor::System).new_object(Manifest::new(id, parse("x"), spec));
    edit(&mut object.status);
    S::store_mut(&mut state.resources).put(state.applied, object);
    S::resource_id(id)
}

/// Stores an object of `kind` that refers to `x` wherever it can. `to` selects a schedule's action.
fn add(state: &mut State, kind: ResourceKind, to: ResourceKind) -> ResourceId {
    use ResourceKind as K;
    let (x, sealed) = (parse::<Name>("x"), Sealed { key: 1, bytes: vec![1] });
    let mut vm = VmSpec::new(VcpuCount(1), ByteCount::mib(64), IMAGE);
    (vm.root.pool, vm.placement.policy) = (Some(x.clone()), Some(x.clone()));
    vm.networks = decode(json!([{ "network": "x" }]));
    let grant =
        PeerClusterSpec { projects: [x.clone()].into(), role: x.clone(), accept_migrations: false };
    match kind {
        K::Vm => put(state, vm, |status| {
            // An import forbids a rename.
            status.import = (to == K::ImportSource).then(|| decode(json!({
                "id": ID, "batch": ID, "source": "x", "source_id": "1", "source_name": "x", "disks": [],
                "converts": false, "boot_test": {}, "shutdown_timeout": 1, "force_off": false,
                "order": { "number": 0, "step": "Wait" },
            })));
            status.ports.push(NetworkPort {
                slot: 0,
                network: parse(ID),
                network_name: x,
                number: 1,
                mtu: 1500,
                mac: MacAddress::for_nic(parse(ID), 0),
                addresses: Vec::new(),
                static_config: None,
            });
        }),
        K::InstanceGroup => {
            put(state, decode::<InstanceGroupSpec>(json!({ "template": vm, "size": 0 })), |_| {})
        }
        K::RecoveryPlan => {
            let spec: RecoveryPlanSpec = decode(json!({ "peer": "x", "vms": [], "mappings": {} }));
            let vm = PlanVm {
                id: parse(ID),
                name: x,
                spec: vm,
                pin: None,
                disk_ids: DiskIds::default(),
                starts: true,
                delay_s: 0,
                host: None,
            };
            put(state, spec, |status| status.members.push(PlanMember::new(vm)))
        }
        K::Network => {
            let forward = json!({ "protocol": "tcp", "host_port": 80, "project": "default", "vm": "x", "port": 80 });
            let reservation = json!({ "address": "10.0.0.9", "project": "default", "vm": "x" });
            let subnet = json!({ "cidr": "10.0.0.0/24", "reservations": [reservation] });
            let spec = json!({ "link": { "type": "nat" }, "projects": ["x"], "forwards": [forward], "subnets": [subnet] });
            put(state, decode::<NetworkSpec>(spec), |_| {})
        }
        K::Pool => {
            let backend = json!({ "kind": "shared-directory", "path": "/x" });
            let settings = decode(json!({ "backend": backend, "projects": ["x"] }));
            put(state, StoragePoolSpec::new(settings), |status| {
                status.vms.insert(parse(ID), ByteCount(1));
            })
        }
        K::Repository => {
            let location = json!({ "kind": "directory", "path": "/x" });
            let settings = decode(
                json!({ "location": location, "host": "x", "site": "x", "projects": ["x"] }),
            );
            put(
                state,
                RepositorySpec { settings, secrets: sealed, imported: true, is_scoped: false },
                |_| {},
            )
        }
        K::Backup => {
            let origin = BackupOrigin {
                vm: parse(ID),
                vm_name: x.clone(),
                project: x,
                schedule: None,
                started_at: Timestamp(0),
                is_volume: false,
            };
            let kernel = ImageFile {
                role: FileRole::Kernel,
                digest: IMAGE.0,
                size: ByteCount(1),
                virtual_size: ByteCount(1),
            };
            let boot =
                Some(ImageBoot { image: IMAGE, files: vec![kernel], cmdline: String::new() });
            let metadata = BackupMetadata {
                addresses: [].into(),
                sequence: None,
                disk_ids: DiskIds::default(),
                origin: origin.clone(),
                taken_at: Timestamp(0),
                point: parse(ID),
                spec: vm,
                pin: None,
                boot,
                disks: Vec::new(),
                consistency: BackupConsistency::Crash,
            };
            let spec =
                BackupSpec { repository: parse(ID), manifest: parse(ID), origin, protected: false };
            put(state, spec, |status| status.metadata = (to == K::Image).then(|| metadata.into()))
        }
        K::Schedule => {
            let action = match to {
                K::Secret => json!({ "kind": "webhook", "url": "https://x", "secret": "x" }),
                _ => json!({ "kind": "sync", "to": "x" }),
            };
            let settings = decode(json!({ "cron": "@daily", "action": action }));
            let author = ScheduleAuthor {
                user: parse(ID),
                name: x,
                provider_groups: Vec::new(),
                scope: TokenScope::default(),
            };
            put(state, ScheduleSpec { settings, author }, |()| {})
        }
        K::Receiver => {
            let target = json!({ "type": "alertmanager", "url": "https://x" });
            put(state, decode::<ReceiverSpec>(json!({ "target": target, "secret": "x" })), |()| {})
        }
        K::Host => {
            let credentials = Some(SecretRef { project: parse("default"), name: x.clone() });
            put(state, HostSpec { credentials, projects: vec![x], ..HostSpec::default() }, |_| {})
        }
        K::Token => {
            let token = TokenSpec::new(JoinRole::Host, IMAGE.0, Timestamp(1), 1);
            put(state, TokenSpec { projects: vec![x], ..token }, |_| {})
        }
        K::Binding => put(
            state,
            BindingSpec {
                subject: Subject::User(parse(ID)),
                role: x.clone(),
                cluster_wide: false,
                site: Some(x),
            },
            |()| {},
        ),
        K::ApiToken => {
            let scope = TokenScope { project: Some(x.clone()), role: Some(x.clone()) };
            put(
                state,
                ApiTokenSpec { user: parse(ID), name: x, secret: IMAGE.0, scope, expires_at: None },
                |()| {},
            )
        }
        K::Blueprint => {
            let (settings, images) = (decode(json!({ "project": "x" })), [IMAGE].into());
            let spec = StoredBlueprint { settings, user: parse(ID), templates: sealed, images };
            let revision = BlueprintRevision {
                templates: spec.templates.clone(),
                variables: [].into(),
                images: spec.images.clone(),
                commit: None,
                is_rejected: false,
            };
            put(state, spec, |status| status.revisions = [(1, revision)].into())
        }
        K::GitSource => {
            let project = if to == K::Project { "x" } else { "default" };
            let settings = decode(json!({ "project": project, "secret": "x" }));
            put(state, StoredGitSource { settings, user: parse(ID) }, |_| {})
        }
        K::ImportSource => {
            let project = if to == K::Project { "x" } else { "default" };
            let spec = json!({ "project": project, "secret": "x", "site": "x" });
            put(state, decode::<ImportSourceSpec>(spec), |()| {})
        }
        K::Peer => put(state, grant, |_| {}),
        K::PeerToken => {
            put(state, PeerTokenSpec { grant, secret: IMAGE.0, expires_at: Timestamp(1) }, |()| {})
        }
        K::Image => {
            let boot = ImageBoot { image: IMAGE, files: Vec::new(), cmdline: String::new() };
            put(state, ImageSpec { boot, size: ByteCount(1) }, |_| {})
        }
        K::SchedulingPolicy => put(state, SchedulingPolicySpec::default(), |()| {}),
        K::Site => put(state, SiteSpec::default(), |()| {}),
        K::Project => put(state, ProjectSpec::default(), |_| {}),
        K::Secret => put(state, SecretSpec { value: sealed }, |()| {}),
        K::Role => put(state, RoleSpec { rules: Vec::new() }, |()| {}),
        K::User => put(
            state,
            UserSpec { role: None, kind: UserKind::Service, groups: Vec::new(), disabled: false },
            |_| {},
        ),
        _ => panic!("the table names {kind}, so this test needs an example of it"),
    }
}

#[test]
fn deleting_the_target_of_any_reference_leaves_nothing_dangling() {
    for reference in REFERENCES.iter().filter(|reference| reference.on_delete != OnDelete::Keep) {
        let (from, to, mut state) = (reference.from, reference.to, State::default());
        let delete =
            |state: &mut State, id| Transaction::new(state, &Actor::System).delete_any(id, None);
        let target = add(&mut state, to, to);
        delete(&mut state.clone(), target).unwrap_or_else(|error| panic!("unused {to}: {error}"));
        add(&mut state, from, to);
        let before = state.resources.clone();
        match (delete(&mut state, target), reference.on_delete) {
            (Err(rejection), OnDelete::Refuse) => {
                assert!(rejection.message.ends_with("uses it"), "{from} of {to}: {rejection}");
                assert!(state.resources == before, "{from} of {to}");
            }
            (Ok(_), OnDelete::Cascade) => {
                assert!(state.resources == State::default().resources, "{from} of {to}");
            }
            (result, _) => panic!("deleting the {to} of a {from}: {result:?}"),
        }
    }
}

/// Only hosts and VMs can be renamed.
#[test]
fn every_reference_to_a_host_follows_its_rename() {
    for reference in REFERENCES.iter().filter(|reference| reference.to == ResourceKind::Host) {
        let mut state = State::default();
        add(&mut state, ResourceKind::Host, ResourceKind::Host);
        let user = add(&mut state, reference.from, ResourceKind::Host);
        Transaction::new(&mut state, &Actor::System).rename_host(parse(ID), &parse("y")).unwrap();
        assert_eq!(state.users_of(state.host_by_name(&parse("y")).unwrap())[0].1.id, user);
    }
}

#[test]
fn every_reference_to_a_vm_follows_its_rename() {
    for reference in REFERENCES.iter().filter(|reference| reference.to == ResourceKind::Vm) {
        let mut state = State::default();
        add(&mut state, ResourceKind::Vm, ResourceKind::Vm);
        let user = add(&mut state, reference.from, ResourceKind::Vm);
        let old = state.vm(parse(ID)).unwrap().clone();
        Transaction::new(&mut state, &Actor::System)
            .rename_vm(old.meta.id, &parse("y"), None)
            .unwrap();
        assert!(state.users_of(&old).is_empty(), "a {} has the old name", reference.from);
        assert_eq!(state.users_of(state.vm(old.meta.id).unwrap())[0].1.id, user);
    }
}
