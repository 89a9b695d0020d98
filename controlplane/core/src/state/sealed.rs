//! The data keys, and all encrypted values in the state.
//!
//! Every [`Sealed`] field must be listed in both [`State::sealed_fields`] and `replace_sealed`.
//! Otherwise a rotation retires its key, and the value is lost.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Digest, Name, UserId};

use super::State;
use crate::command::ResealedValue;
use crate::resources::ResourceId;
use crate::resources::identity::login::CredentialSlot;
use crate::resources::identity::secret::DataKey;
use crate::store::{Spec, Store, default_project};

/// The owner or use of an encrypted value. A value decrypts only for the purpose that it was
/// encrypted for, so a ciphertext is useless in another project or for another user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SealPurpose<'a> {
    /// A secret or a VM's user-data.
    Project(&'a Name),
    /// A password hash or TOTP seed.
    User(UserId),
    /// The private key that signs access tokens.
    SigningKey,
    /// The private key of a new CA.
    Authority,
    /// A value that a client stores. A key rotation invalidates it.
    Cookie,
    /// The key and credentials of a backup repository.
    Repository,
    /// The key or passphrase of a storage pool.
    Pool,
    /// The password of a host's BMC.
    Bmc,
    /// The key from which the hosts' storage keys derive.
    StorageKey,
    /// The templates of a blueprint.
    Blueprint,
}

impl<'a> SealPurpose<'a> {
    /// Returns the purpose of a VM's user-data.
    pub fn of_vm(vm: &'a DesiredVm) -> Self {
        static DEFAULT: LazyLock<Name> = LazyLock::new(default_project);
        Self::Project(vm.project.as_ref().unwrap_or(&DEFAULT))
    }

    /// Returns the associated data for the cipher. It is part of the storage format.
    pub fn context(self) -> String {
        match self {
            Self::Project(project) => format!("project/{project}"),
            Self::User(user) => format!("user/{user}"),
            Self::SigningKey => "signing-key".to_owned(),
            Self::Authority => "authority".to_owned(),
            Self::Pool => "pool".to_owned(),
            Self::Blueprint => "blueprint".to_owned(),
            Self::Bmc => "bmc".to_owned(),
            Self::StorageKey => "storage-key".to_owned(),
            Self::Cookie => "cookie".to_owned(),
            Self::Repository => "repository".to_owned(),
        }
    }
}

/// An encrypted value in the state.
#[derive(Debug, Clone, Copy)]
pub struct SealedField<'a> {
    /// The object that holds the value, or `None` for the cluster.
    pub holder: Option<ResourceId>,
    pub purpose: SealPurpose<'a>,
    pub value: &'a Sealed,
}

impl State {
    /// The data keys that are not retired, oldest first.
    pub fn data_keys(&self) -> impl Iterator<Item = &DataKey> {
        self.data_keys.values()
    }

    pub fn data_key(&self, id: u32) -> Option<&DataKey> {
        self.data_keys.get(&id)
    }

    /// The data key for new values. `None` until the first value is encrypted.
    pub fn current_key(&self) -> Option<&DataKey> {
        self.data_keys.values().next_back()
    }

    pub fn next_key_id(&self) -> u32 {
        self.current_key().map_or(1, |key| key.id + 1)
    }

    /// Counts the encrypted values by the id of their data key.
    pub fn key_usage(&self) -> BTreeMap<u32, usize> {
        let mut counts = BTreeMap::new();
        for field in self.sealed_fields() {
            *counts.entry(field.value.key).or_default() += 1;
        }
        counts
    }

    /// The ids of the data keys that are not current and encrypt no value.
    pub fn unused_keys(&self) -> Vec<u32> {
        let usage = self.key_usage();
        self.data_keys.keys().rev().skip(1).copied().filter(|id| !usage.contains_key(id)).collect()
    }

    /// Lists all encrypted values. Scans every VM, host, instance group, secret and user.
    pub fn sealed_fields<'a>(&'a self) -> Vec<SealedField<'a>> {
        let mut fields = Vec::new();
        let mut add = |holder, purpose: SealPurpose<'a>, value: Option<&'a Sealed>| {
            fields.extend(value.map(|value| SealedField { holder, purpose, value }));
        };
        for vm in self.vms().chain(self.trash.deleted_vms.values().flat_map(|it| it.records())) {
            let value = vm.spec.cloud_init.sealed_user_data.as_ref();
            add(Some(ResourceId::Vm(vm.meta.id)), SealPurpose::Project(&vm.meta.project), value);
        }
        for host in self.hosts() {
            let password = host.spec.bmc.as_ref().map(|bmc| &bmc.password);
            add(Some(ResourceId::Host(host.meta.id)), SealPurpose::Bmc, password);
            for vm in &host.status.leftovers {
                let value = vm.spec.cloud_init.sealed_user_data.as_ref();
                add(Some(ResourceId::Host(host.meta.id)), SealPurpose::of_vm(vm), value);
            }
        }
        for group in self.resources.instance_groups.iter() {
            let value = group.spec.template.cloud_init.sealed_user_data.as_ref();
            let purpose = SealPurpose::Project(&group.meta.project);
            add(Some(ResourceId::InstanceGroup(group.meta.id)), purpose, value);
        }
        for plan in self.recovery_plans() {
            let holder = Some(ResourceId::RecoveryPlan(plan.meta.id));
            for spec in plan.status.specs() {
                let value = spec.cloud_init.sealed_user_data.as_ref();
                add(holder, SealPurpose::Project(&plan.meta.project), value);
            }
        }
        for secret in self.resources.secrets.iter() {
            let purpose = SealPurpose::Project(&secret.meta.project);
            add(Some(ResourceId::Secret(secret.meta.id)), purpose, Some(&secret.spec.value));
        }
        for repository in self.repositories() {
            let holder = Some(ResourceId::Repository(repository.meta.id));
            add(holder, SealPurpose::Repository, Some(&repository.spec.secrets));
        }
        for blueprint in self.blueprints() {
            // The latest revision has the ciphertext of the spec.
            for revision in blueprint.status.revisions.values() {
                let holder = Some(ResourceId::Blueprint(blueprint.meta.id));
                add(holder, SealPurpose::Blueprint, Some(&revision.templates));
            }
        }
        for pool in self.pools() {
            for value in [&pool.spec.key, &pool.spec.passphrase] {
                add(Some(ResourceId::Pool(pool.meta.id)), SealPurpose::Pool, value.as_ref());
            }
        }
        for (slot, value) in self.sealed_credentials() {
            match slot {
                CredentialSlot::Password(user) | CredentialSlot::Totp(user) => {
                    add(Some(ResourceId::User(user)), SealPurpose::User(user), Some(value));
                }
                CredentialSlot::SigningKey => add(None, SealPurpose::SigningKey, Some(value)),
            }
        }
        add(None, SealPurpose::Authority, self.pki.key.as_ref());
        add(None, SealPurpose::StorageKey, self.storage_keys.master.as_ref());
        fields
    }

    /// Replaces a ciphertext, unless it has been changed or deleted.
    pub(crate) fn replace_sealed(&mut self, value: &ResealedValue) {
        let swap = |stored: Option<&mut Sealed>| {
            if let Some(stored) = stored.filter(|stored| Digest::of(&stored.bytes) == value.old) {
                stored.clone_from(&value.new);
            }
        };
        let all = &mut self.resources;
        match value.holder {
            Some(ResourceId::Vm(id)) => {
                rewrite(&mut all.vms, id, |spec, _| {
                    swap(spec.cloud_init.sealed_user_data.as_mut());
                });
                if let Some(deleted) = self.trash.deleted_vms.get_mut(&id).map(Arc::make_mut) {
                    for vm in deleted.earlier.iter_mut().chain([&mut deleted.vm]) {
                        swap(vm.spec.cloud_init.sealed_user_data.as_mut());
                    }
                }
            }
            Some(ResourceId::Host(id)) => rewrite(&mut all.hosts, id, |spec, status| {
                swap(spec.bmc.as_mut().map(|bmc| &mut bmc.password));
                for vm in &mut status.leftovers {
                    swap(vm.spec.cloud_init.sealed_user_data.as_mut());
                }
            }),
            Some(ResourceId::InstanceGroup(id)) => {
                rewrite(&mut all.instance_groups, id, |spec, _| {
                    swap(spec.template.cloud_init.sealed_user_data.as_mut());
                });
            }
            Some(ResourceId::RecoveryPlan(id)) => rewrite(&mut all.recovery_plans, id, |_, it| {
                for member in &mut it.members {
                    swap(member.vm.spec.cloud_init.sealed_user_data.as_mut());
                }
            }),
            Some(ResourceId::Secret(id)) => {
                rewrite(&mut all.secrets, id, |spec, _| swap(Some(&mut spec.value)));
            }
            Some(ResourceId::Repository(id)) => {
                rewrite(&mut all.repositories, id, |spec, _| swap(Some(&mut spec.secrets)));
            }
            Some(ResourceId::Blueprint(id)) => rewrite(&mut all.blueprints, id, |spec, status| {
                swap(Some(&mut spec.templates));
                status.revisions.values_mut().for_each(|it| swap(Some(&mut it.templates)));
            }),
            Some(ResourceId::Pool(id)) => {
                rewrite(&mut all.pools, id, |spec, _| {
                    swap(spec.key.as_mut());
                    swap(spec.passphrase.as_mut());
                });
            }
            Some(ResourceId::User(id)) => rewrite(&mut all.users, id, |_, status| {
                swap(status.password.as_mut());
                swap(status.totp.as_mut().map(|totp| &mut totp.seed));
            }),
            Some(_) => {}
            None => {
                swap(self.access_token_keys.current.as_mut().map(|key| &mut key.private));
                swap(self.pki.key.as_mut());
                swap(self.storage_keys.master.as_mut());
            }
        }
    }
}

/// Changes an object, if it exists, and keeps its generation.
fn rewrite<S: Spec>(store: &mut Store<S>, id: S::Id, change: impl FnOnce(&mut S, &mut S::Status)) {
    if let Some(generation) = store.get(id).map(|object| object.meta.generation) {
        store.modify(id, generation, change);
    }
}
