//! Downloads a point-in-time copy of a VM's files, for `vm export` and `image publish`.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use novacron_api::image::ImageView;
use novacron_api::vm::VmView;
use novacron_client::{ApiRequest, Client};
use novacron_import::{Workspace, export};
use novacron_protocol::ByteCount;
use novacron_protocol::storage::export::{EXPORT_COPY_TIMEOUT, ExportFile};
use novacron_protocol::storage::image::FileRole;
use novacron_qcow2::InspectError;

use crate::error::{CliError, CliResult};
use crate::output::progress::Progress;
use crate::resolve;

/// A VM with at least one disk.
pub(crate) struct ExportSource {
    pub(crate) vm: VmView,
    /// The files to download, in archive order: the first is a disk. Either all files or one.
    pub(crate) files: Vec<ExportFile>,
    /// Kernel command line of a direct boot.
    pub(crate) cmdline: String,
}

impl ExportSource {
    pub(crate) fn find(client: &Client, vm: &str) -> CliResult<Self> {
        let vm = resolve::find::<VmView>(client, vm)?.view;
        let image = vm.spec.image.map(|id| client.get::<ImageView>(&format!("/images/{id}")));
        let (image_files, cmdline) =
            image.transpose()?.map(|it| (it.view.files, it.view.cmdline)).unwrap_or_default();
        let has = |role| image_files.iter().any(|file| file.role == role);
        let root =
            (has(FileRole::RawDisk) || has(FileRole::Qcow2Disk)).then_some(ExportFile::RootDisk);
        let data = vm.spec.disks.iter().map(|disk| ExportFile::DataDisk(disk.name.clone()));
        let mut files: Vec<_> = root.into_iter().chain(data).collect();
        if files.is_empty() {
            return Err(CliError::new(format!("VM {} has no disk", vm.meta.name)));
        }
        files.extend(has(FileRole::Kernel).then_some(ExportFile::Kernel));
        files.extend(has(FileRole::Initrd).then_some(ExportFile::Initrd));
        Ok(Self { vm, files, cmdline })
    }

    /// Downloads [`Self::files`]. Returns the path and virtual size of each; only disks have a
    /// size.
    pub(crate) fn download(
        &self,
        client: &Client,
        workspace: &Workspace<'_>,
        progress: &Progress,
    ) -> CliResult<Vec<(PathBuf, ByteCount)>> {
        progress.set("copying the disks on the VM's host", "");
        let query =
            if let [only] = &self.files[..] { format!("?only={only}") } else { String::new() };
        let request = ApiRequest::post_empty(&format!("/vms/{}/export{query}", self.vm.meta.id))
            .accept("application/zstd, application/problem+json")
            .extend_timeout(EXPORT_COPY_TIMEOUT);
        let paths = export::receive(workspace, client.open(&request)?.reader, &self.files);
        let paths = paths.map_err(|error| CliError::new(error.to_string()))?;
        let mut files = Vec::new();
        for (path, file) in paths.into_iter().zip(&self.files) {
            let size = if file.is_disk() { validated_size(&path)? } else { ByteCount::ZERO };
            files.push((path, size));
        }
        Ok(files)
    }
}

/// Returns the virtual size of a disk after checking that it is whole and names no other file.
fn validated_size(path: &Path) -> CliResult<ByteCount> {
    let unreadable = |error| CliError::unreadable(path, &error);
    let file = File::open(path).map_err(unreadable)?;
    let len = file.metadata().map_err(unreadable)?.len();
    novacron_qcow2::inspect(len, |at, buffer| file.read_exact_at(buffer, at)).map_err(|error| {
        match error {
            InspectError::Read(error) => unreadable(error),
            InspectError::InvalidDisk(why) => {
                CliError::new(format!("the host sent a disk that {why}"))
            }
        }
    })
}
