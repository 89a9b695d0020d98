//! Encrypts the existing files of VMs, and finds out which are encrypted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::storage::encryption::EncryptionReport;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, VmId};

use super::firmware::LIBVIRT_DIR;
use super::replicas::{REPLICAS, vms_in};
use super::{VmFiles, pools_in};
use crate::disk::{StorageError, StorageResult};
use crate::encryption::{self, is_encrypted};
use crate::files;

impl VmFiles {
    /// Fails if the files of `vm` cannot be read, or would be written without the encryption that it needs.
    pub(super) fn check_encryption(&self, vm: &DesiredVm) -> StorageResult<()> {
        let local = pools_in(vm).into_iter().filter(|pool| !self.dirs.is_shared(Some(pool)));
        let mut dirs =
            local.filter_map(|pool| self.dir_of(vm.id, Some(pool)).ok()).chain([self.of(vm.id)]);
        if let Some(dir) = dirs.find(|dir| encryption::is_locked(dir)) {
            return Err(StorageError::Unavailable(format!(
                "this host lacks the key of {}",
                dir.display()
            )));
        }
        for pool in pools_in(vm).into_iter().filter(|_| encryption::is_required(vm.id)) {
            // Only a pool that has been checked is known to be encrypted.
            self.backend_of(vm.id, Some(pool))?;
            if !self.dirs.can_encrypt(pool) {
                let text = format!("cannot encrypt the VM: pool {pool} is not encrypted");
                return Err(StorageError::Refused(text));
            }
        }
        Ok(())
    }

    /// Makes sure that libvirt creates the TPM state of an encrypted VM in an encrypted directory.
    pub(crate) fn prepare_tpm_dir(&self, vm: VmId) -> io::Result<()> {
        match encryption::applies_to(vm) {
            true => files::make_dir(&self.swtpm_dir.join(vm.to_string())),
            false => Ok(()),
        }
    }

    /// Lists the directories of `vm` that must be encrypted, and are not.
    pub(crate) fn unencrypted_dirs(&self, vm: VmId) -> Vec<PathBuf> {
        if !encryption::is_required(vm) {
            return Vec::new();
        }
        let pools = self.local_pools_of(vm).unwrap_or_default();
        let dirs = pools.iter().filter_map(|pool| self.dir_of(vm, pool.as_ref()).ok());
        dirs.chain([self.swtpm_dir.join(vm.to_string())]).filter(|dir| is_plain_dir(dir)).collect()
    }

    /// Encrypts those `dirs` of `vm` that need it. Nothing may write to them meanwhile. A failure is only
    /// logged: the data is as safe as before, and the control plane reports the VM.
    pub(crate) fn encrypt_existing(vm: VmId, dirs: &[PathBuf]) {
        for dir in dirs.iter().filter(|dir| encryption::is_required(vm) && is_plain_dir(dir)) {
            tracing::info!(%vm, dir = %dir.display(), "encrypting existing files");
            match encryption::convert(dir, vm) {
                Ok(()) => files::restrict_files(dir),
                Err(error) => tracing::warn!(%vm, %error, "cannot encrypt existing files"),
            }
        }
    }

    /// Examines all local pools, and finishes the clean-up of interrupted conversions.
    pub(crate) fn encryption_report(&self) -> EncryptionReport {
        let libvirt = Path::new(LIBVIRT_DIR);
        let (mut report, mut plain) = (EncryptionReport::default(), BTreeSet::new());
        let mut parents = vec![self.swtpm_dir.to_path_buf()];
        for (pool, dir) in self.dirs.mounted() {
            if encryption::is_supported(&dir)
                && (!libvirt.exists() || encryption::is_supported(libvirt))
            {
                report.pools.insert(pool);
                [&dir, &*self.swtpm_dir].into_iter().for_each(encryption::remove_leftovers);
            }
            parents.extend([dir.join(REPLICAS), dir]);
        }
        for parent in parents.iter().filter(|_| !report.pools.is_empty()) {
            for vm in vms_in(parent) {
                // The disks of an adopted domain are links to files elsewhere.
                let dir = parent.join(vm.to_string());
                let is_whole = is_encrypted(&dir)
                    && files_in(&dir).all(|it| !it.is_symlink() || is_encrypted(&it));
                if is_whole {
                    report.vms.insert(vm)
                } else {
                    plain.insert(vm)
                };
            }
        }
        let can_encrypt = |pool: &Name| self.dirs.can_encrypt(pool);
        let thin = self.dirs.names().into_iter().filter(|it| self.dirs.is_thin(Some(it)));
        report.pools.extend(thin.filter(can_encrypt).map(Some));
        // A replica has no list of its pools.
        let volumes = self.dirs.sync_disks(|_| true).into_iter().filter(|it| !can_encrypt(&it.0));
        plain.extend(
            volumes.filter_map(|(_, it)| it.key.folder.rsplit('/').next()?.parse::<VmId>().ok()),
        );
        let has_plain_pool = |vm| self.pools_of(vm).is_ok_and(|all| !all.iter().all(can_encrypt));
        report.vms.retain(|vm| !plain.contains(vm) && !has_plain_pool(*vm));
        report
    }

    /// Whether `vms_dir` holds an encrypted VM, replica, volume or trash entry.
    pub(crate) fn has_encrypted_files(vms_dir: &Path) -> bool {
        encryption::tree(vms_dir, 3).iter().any(|it| !it.is_symlink() && is_encrypted(it))
    }
}

fn is_plain_dir(dir: &Path) -> bool {
    dir.is_dir() && !is_encrypted(dir)
}

fn files_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
