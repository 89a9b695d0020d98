//! Which VMs must be encrypted, and the secret from which the hosts' storage keys derive.

use std::collections::BTreeSet;

use imbl::OrdMap;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::storage::encryption::{
    DesiredEncryption, EncryptionReport, SiteEncryption, VmEncryption,
};
use novacron_protocol::storage::replica::DesiredReplica;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{HostId, Name, VmId};
use serde::{Deserialize, Serialize};

use super::State;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::store::DEFAULT_PROJECT;

/// The source of all storage keys. A backup of the control plane thus covers later hosts too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StorageKeyLedger {
    /// Created once a policy needs it, and never replaced.
    pub(crate) master: Option<Sealed>,
    /// Number of revocations, for each host that has had one.
    pub(crate) generations: OrdMap<HostId, u32>,
    /// Number of restores of the control plane since `master` was created.
    pub(crate) restores: u32,
}

/// A restore forgets the revocations since its backup. It skips this many generations, so that hosts
/// still get the keys that they have used since.
const GENERATIONS_PER_RESTORE: u32 = 8;

impl Host {
    pub fn encryption(&self) -> Option<&EncryptionReport> {
        self.status.inventory.as_ref().map(|inventory| &*inventory.encryption)
    }

    /// Whether the host can encrypt files in `pool`, or in its default directory.
    pub fn can_encrypt(&self, pool: Option<&Name>) -> bool {
        match pool.and_then(|name| self.status.pools.get(name)).filter(|it| it.is_shared) {
            Some(shared) => shared.is_encrypted,
            None => self.encryption().is_some_and(|it| it.pools.contains(&pool.cloned())),
        }
    }

    /// The pools of `vm` that the host cannot encrypt. The default directory has files of every VM.
    pub(crate) fn unencryptable_pools<'a>(
        &self,
        vm: &'a Vm,
    ) -> impl Iterator<Item = Option<&'a Name>> {
        vm.disk_pools().map(|(pool, _)| pool).chain([None]).filter(|pool| !self.can_encrypt(*pool))
    }
}

impl State {
    pub fn storage_master_key(&self) -> Option<&Sealed> {
        self.storage_keys.master.as_ref()
    }

    /// The generation of the storage key that `host` uses for new VMs.
    pub fn storage_key_generation(&self, host: HostId) -> u32 {
        self.storage_keys.generations.get(&host).copied().unwrap_or_default()
            + self.storage_keys.restores * GENERATIONS_PER_RESTORE
    }

    /// Whether any project or site asks for encryption.
    pub fn has_encryption_policy(&self) -> bool {
        self.resources.projects.iter().any(|it| it.spec.encrypt)
            || self.resources.sites.iter().any(|it| it.spec.encryption != SiteEncryption::Off)
    }

    /// The other hosts whose unlock keys `host` keeps.
    pub fn unlocked_by<'a>(&'a self, host: &'a Host) -> impl Iterator<Item = HostId> + 'a {
        let view = host
            .status
            .site
            .as_deref()
            .filter(|_| self.site_encryption(host) == SiteEncryption::Strict);
        let known = view
            .into_iter()
            .flat_map(|it| it.peers.iter().map(|peer| peer.id).chain(it.others.iter().copied()));
        known.filter(|id| {
            self.host(*id).is_some_and(|it| !it.is_revoked() && it.is_in_site(host.site_name()))
        })
    }

    /// Whether the files of `vm` are encrypted on its host, and in its replicas.
    pub fn encryption_of(&self, vm: &Vm) -> Option<VmEncryption> {
        let host = self.host_of(vm)?;
        let replicas = vm.status.replicas.complete().and_then(|it| self.host(it.host));
        let has_encrypted =
            |host: &Host| host.encryption().is_some_and(|it| it.vms.contains(&vm.meta.id));
        match has_encrypted(host) && replicas.is_none_or(has_encrypted) {
            true => Some(VmEncryption::Encrypted),
            false => {
                self.must_encrypt(vm.meta.project.as_str(), host).then_some(VmEncryption::Pending)
            }
        }
    }

    /// Whether `host` must encrypt the files of the VMs of `project`.
    pub(crate) fn must_encrypt(&self, project: &str, host: &Host) -> bool {
        self.project(project).is_some_and(|it| it.spec.encrypt)
            || self.site_encryption(host) != SiteEncryption::Off
    }

    /// Whether `host` would have to encrypt `vm`, and cannot.
    pub(crate) fn lacks_encryption(&self, vm: &Vm, host: &Host) -> bool {
        let is_encrypted = host.encryption().is_some_and(|it| it.vms.contains(&vm.meta.id));
        (is_encrypted || self.must_encrypt(vm.meta.project.as_str(), host))
            && host.unencryptable_pools(vm).next().is_some()
    }

    /// The policy of the site of `host`. None applies to a cloud host.
    pub fn site_encryption(&self, host: &Host) -> SiteEncryption {
        let site = self.site(host.site_name()).filter(|_| host.cloud().is_none());
        site.map(|it| it.spec.encryption).unwrap_or_default()
    }

    pub(crate) fn desired_encryption(
        &self,
        host: &Host,
        vms: &[DesiredVm],
        replicas: &[DesiredReplica],
    ) -> Option<Box<DesiredEncryption>> {
        let own =
            vms.iter().map(|vm| (vm.id, vm.project.as_ref().map_or(DEFAULT_PROJECT, Name::as_str)));
        let standby =
            self.standby_vms(host.meta.id).map(|vm| (vm.meta.id, vm.meta.project.as_str()));
        let replicas = replicas
            .iter()
            .map(|it| (it.vm, self.project_of_replica(it.vm).map_or("", Name::as_str)));
        let all = own.chain(standby).chain(replicas);
        let vms = BTreeSet::from_iter(
            all.filter(|(_, project)| self.must_encrypt(project, host)).map(|(vm, _)| vm),
        );
        let policy = self.site_encryption(host);
        let is_strict = policy == SiteEncryption::Strict;
        // The pools of a reinstalled host can hold files from a policy that has ended, and an LVM or
        // ZFS pool can be encrypted without any. A volume that leaves an encrypted pool stays encrypted.
        let may_lack_keys = self.storage_keys.master.is_some()
            && (self.rejoined.contains_key(&host.meta.id)
                || (host.status.pools.iter())
                    .any(|(name, it)| it.is_encrypted || self.is_made_of_drives(Some(name))));
        (policy != SiteEncryption::Off || !vms.is_empty() || may_lack_keys)
            .then(|| Box::new(DesiredEncryption { vms, is_strict, ..DesiredEncryption::default() }))
    }

    /// Says why a host cannot encrypt files in `pool`, and how to change that.
    pub(crate) fn encryption_obstacle(&self, pool: Option<&Name>) -> String {
        match pool {
            Some(name) if self.is_shared_pool(pool) => {
                format!("pool {name} was not created with `--passphrase-file`")
            }
            Some(name) if self.is_made_of_drives(pool) => {
                format!("pool {name} was not made with `pool format --encrypt`")
            }
            _ => format!(
                "{} is not on an ext4 file system with the feature `encrypt`, which `tune2fs -O encrypt DEVICE` enables",
                pool.map_or("the default directory".to_owned(), |name| format!("pool {name}"))
            ),
        }
    }

    fn is_made_of_drives(&self, pool: Option<&Name>) -> bool {
        pool.and_then(|it| self.pool(it))
            .is_some_and(|it| it.spec.settings.backend.is_made_of_drives())
    }

    /// The replica of a peer cluster's VM belongs to the project of its recovery plan.
    fn project_of_replica(&self, vm: VmId) -> Option<&Name> {
        let plan = || self.recovery_plans().find(|plan| plan.status.member(vm).is_some());
        self.vm(vm).map(|it| &it.meta.project).or_else(|| plan().map(|it| &it.meta.project))
    }
}
