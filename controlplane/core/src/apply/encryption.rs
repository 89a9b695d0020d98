//! Changes of the encryption policies of projects and sites.

use novacron_protocol::storage::encryption::SiteEncryption;
use novacron_protocol::{HostId, Name};

use crate::apply::transaction::Transaction;
use crate::outcome::Rejection;
use crate::resources::host::Host;
use crate::resources::vm::{Vm, VmKey};

impl Transaction<'_> {
    /// Tells the hosts of `project` that it is about to get another policy. Fails if they cannot follow it.
    pub(crate) fn change_project_encryption(
        &mut self,
        project: &Name,
        encrypt: bool,
    ) -> Result<(), Rejection> {
        for vm in self.resources.vms.with_key(&VmKey::Project(project.clone())).filter(|_| encrypt)
        {
            let hosts = vm.hosts().chain(vm.status.replicas.iter().map(|it| it.host));
            hosts
                .filter_map(|id| self.host(id))
                .try_for_each(|host| self.check_can_encrypt(vm, host))?;
        }
        self.resend_desired(self.resources.hosts.ids());
        Ok(())
    }

    /// Like [`Self::change_project_encryption`], for a site.
    pub(crate) fn change_site_encryption(
        &mut self,
        site: &Name,
        policy: SiteEncryption,
    ) -> Result<(), Rejection> {
        for host in self.hosts_in_site(site.as_str()).filter(|_| policy != SiteEncryption::Off) {
            self.check_can_encrypt_all(host)?;
        }
        let hosts: Vec<HostId> = self.hosts_in_site(site.as_str()).map(|it| it.meta.id).collect();
        self.resend_desired(hosts);
        Ok(())
    }

    pub(crate) fn check_can_encrypt_all(&self, host: &Host) -> Result<(), Rejection> {
        let mut vms = self.vms_on(host.meta.id).chain(self.replicas_on(host.meta.id));
        vms.try_for_each(|vm| self.check_can_encrypt(vm, host))
    }

    fn check_can_encrypt(&self, vm: &Vm, host: &Host) -> Result<(), Rejection> {
        match host.unencryptable_pools(vm).next() {
            Some(pool) => {
                Err(conflict!("cannot encrypt {vm} on {host}: {}", self.encryption_obstacle(pool)))
            }
            None => Ok(()),
        }
    }
}
