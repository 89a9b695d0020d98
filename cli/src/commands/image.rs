//! `novacron image`: imports and manages VM boot images.

mod import;

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use clap::{Args, Subcommand};
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::image::{CreateImage, ImageAccepted, ImageSpec, ImageView};
use novacron_protocol::api::operation::OperationView;
use novacron_protocol::storage::image::FileRole;
use novacron_protocol::{ByteCount, Name};

use self::import::{PreparedImage, SourceFile, SourceRole, UploadError};
use super::resource;
use crate::client::{ApiRequest, Client, ClientError, JsonResponse};
use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output::progress::Progress;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::output::{self, age};
use crate::resolve;
use crate::wait::{self, Detach};

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Import a disk, or a kernel and initrd, as an image
    ///
    /// Uploads only the chunks that the cluster lacks. Repeat the command to resume an interrupted
    /// import.
    #[command(after_help = "Examples:
  novacron image import debian --disk debian-12-genericcloud-amd64.qcow2
  novacron image import tiny --kernel vmlinuz --initrd initrd.gz --cmdline console=ttyS0")]
    Import(ImportArgs),
    /// List images
    List,
    /// Show one image and its files
    Show {
        /// Name or ID of the image
        image: String,
    },
    /// Delete an image that no VM uses
    Delete {
        /// Name or ID of the image
        image: String,
    },
}

#[derive(Debug, Args)]
#[group(id = "content", required = true, multiple = true, args = ["disk", "kernel"])]
pub(crate) struct ImportArgs {
    /// Name the image, using lower-case letters, digits and inner hyphens
    name: Name,
    /// Import a bootable disk, raw or qcow2 (detected automatically)
    #[arg(long, value_name = "FILE")]
    disk: Option<PathBuf>,
    /// Import a Linux kernel for direct boot
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Import an initrd for the kernel
    #[arg(long, value_name = "FILE", requires = "kernel")]
    initrd: Option<PathBuf>,
    /// Set the kernel command line
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true,
        requires = "kernel"
    )]
    cmdline: String,
    #[command(flatten)]
    detach: Detach,
}

pub(crate) fn run(invocation: &Invocation, command: ImageCommand) -> CliResult {
    match command {
        ImageCommand::Import(import) => self::import(invocation, import),
        ImageCommand::List => resource::list(invocation, "", list),
        ImageCommand::Show { image } => resource::show(invocation, &image, show),
        ImageCommand::Delete { image } => resource::delete::<ImageView>(invocation, &image),
    }
}

impl ImportArgs {
    fn sources(&self) -> Vec<SourceFile> {
        let part =
            |path: &Option<PathBuf>, role| path.clone().map(|path| SourceFile { path, role });
        [
            part(&self.disk, SourceRole::Disk),
            part(&self.kernel, SourceRole::Kernel),
            part(&self.initrd, SourceRole::Initrd),
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}

fn import(invocation: &Invocation, import: ImportArgs) -> CliResult {
    let client = invocation.client()?;
    let _hint = InterruptHint::set("repeat the command to resume the import");
    let prepared = {
        let progress = Progress::start();
        let mut read = ByteCount::ZERO;
        import::prepare(import.sources(), import.cmdline, |path, bytes| {
            read += bytes;
            progress.set(format!("reading {}", path.display()), read.to_string());
        })?
    };
    let request = CreateImage::new(import.name, ImageSpec { manifest: prepared.id.0 });
    if let Some(image) = existing(client, &prepared, &request.name)? {
        return resume(invocation, &image, import.detach);
    }
    let accepted = send(client, &prepared, &request)?;
    let operation = wait::operation_of(&accepted.value, accepted.view.operation);
    wait::wait_or_detach(invocation, operation, import.detach, |_| {
        let took = invocation.took();
        Ok(format!("imported image {}, {} ({took})\n", request.name, prepared.size()))
    })
}

/// Handles a repeated import of an existing image. If the earlier import is still replicating the
/// image to other members, waits for that import.
fn resume(invocation: &Invocation, image: &JsonResponse<ImageView>, detach: Detach) -> CliResult {
    let name = &image.view.meta.name;
    let message = format!("image {name} is already imported\n");
    let running = invocation.client()?.list::<OperationView>("/operations?status=running")?;
    let id = image.view.meta.id.to_string();
    let at = running.view.iter().position(|operation| operation.subject.id == id);
    let Some(at) = at.filter(|_| !image.view.safe) else {
        if !image.view.safe {
            let holders = image.view.holders.len();
            output::note(&format!(
                "the image is stored on only {holders} member(s); if it does not replicate, \
                 run `novacron image delete {name}` and import it again"
            ));
        }
        return invocation.output.print(&image.value, message);
    };
    let operation =
        JsonResponse { value: running.value[at].clone(), view: running.view[at].clone() };
    wait::wait_or_detach(invocation, operation, detach, |_| Ok(message))
}

/// Returns the existing image called `name`, if any. Fails if its content differs from the image
/// being imported.
fn existing(
    client: &Client,
    prepared: &PreparedImage,
    name: &Name,
) -> CliResult<Option<JsonResponse<ImageView>>> {
    match client.get::<ImageView>(&format!("/images/{name}")) {
        Ok(image) if image.view.meta.id == prepared.id => Ok(Some(image)),
        Ok(_) => Err(CliError::new(format!("image {name} already exists with different content"))
            .hint("choose another name, or delete that image first")),
        Err(error) if error.is(ProblemCode::NotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// How long an image upload keeps retrying an unavailable control-plane member. The timeout is
/// short, because restarting the upload on another member is usually faster than waiting.
const MEMBER_RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Uploads the image data to one member and creates the image there. If that member fails, the
/// upload restarts on another, because members replicate the data only after the image is created.
fn send(
    client: &Client,
    prepared: &PreparedImage,
    request: &CreateImage,
) -> CliResult<JsonResponse<ImageAccepted>> {
    let create = ApiRequest::post_json("/images", request)
        .extend_timeout(verification_timeout(prepared.size()));
    let endpoints = client.endpoints();
    let mut last = None;
    for (at, endpoint) in endpoints.iter().enumerate() {
        let is_last = at + 1 == endpoints.len();
        client.prefer(endpoint);
        let member = client.only(endpoint);
        let member = if is_last { member } else { member.with_retry_timeout(MEMBER_RETRY_TIMEOUT) };
        match send_to(&member, prepared, &create) {
            Ok(accepted) => return Ok(accepted),
            Err(UploadError::Member(error)) if should_fail_over(&error) => {
                if let Some(next) = endpoints.get(at + 1) {
                    output::note(&format!("{error}; failing over to {next}"));
                }
                last = Some(error);
            }
            Err(UploadError::Member(error)) => return Err(error.into()),
            Err(UploadError::Local(failure)) => return Err(failure),
        }
    }
    Err(last.expect("a context has at least one endpoint").into())
}

/// Returns how long the server may take to verify an uploaded image of this size. Assumes that the
/// server reads from a slow disk (20 MB/s).
fn verification_timeout(size: ByteCount) -> Duration {
    Duration::from_secs(size.0 / 20_000_000)
}

/// Whether the upload may succeed on another member after this error.
fn should_fail_over(error: &ClientError) -> bool {
    let codes = [
        ProblemCode::Unavailable,
        ProblemCode::NotReady,
        ProblemCode::BlobsMissing,
        ProblemCode::StorageFull,
        ProblemCode::Internal,
    ];
    matches!(error, ClientError::Unreachable { .. }) || codes.iter().any(|code| error.is(*code))
}

fn send_to(
    member: &Client,
    prepared: &PreparedImage,
    create: &ApiRequest,
) -> Result<JsonResponse<ImageAccepted>, UploadError> {
    let progress = Progress::start();
    // Several threads report progress; keep the maximum so that the count never decreases.
    let most = Mutex::new(0);
    import::upload(member, prepared, |uploaded, there| {
        let mut most = most.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        *most = there.max(*most);
        let known = match uploaded.known {
            0 => String::new(),
            known => format!(" ({known} of {} already there)", uploaded.blobs),
        };
        progress.set("uploading", format!("{most} of {} blobs{known}", uploaded.blobs));
    })?;
    progress.set("verifying the image", String::new());
    Ok(member.execute(create)?.json()?)
}

fn safety(image: &ImageView) -> Cell {
    let holders = image.holders.len();
    match image.safe {
        true => Cell::toned(format!("on {holders} members"), Tone::Good),
        false => Cell::toned(format!("under-replicated, on {holders} members"), Tone::Warn),
    }
}

fn role(role: FileRole) -> &'static str {
    match role {
        FileRole::RawDisk => "raw disk",
        FileRole::Qcow2Disk => "qcow2 disk",
        FileRole::Kernel => "kernel",
        FileRole::Initrd => "initrd",
    }
}

fn list(invocation: &Invocation, images: &[ImageView]) -> String {
    let mut table = Table::new(&["NAME", ">SIZE", "FILES", "STORED", ">AGE", "ID"]);
    for (image, id) in resolve::with_short_ids(images, |image| image.meta.id) {
        let files: Vec<&str> = image.files.iter().map(|file| role(file.role)).collect();
        table.row(vec![
            Cell::new(&image.meta.name),
            Cell::new(image.size),
            Cell::new(files.join(", ")),
            safety(image),
            Cell::new(age::since(image.meta.created_at, invocation.now)),
            Cell::dim(id),
        ]);
    }
    invocation.output.table_or(&table, "no images; add one with `novacron image import`")
}

fn show(invocation: &Invocation, image: &ImageView) -> String {
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&image.meta.name))
        .push("id", Cell::new(image.meta.id))
        .push("size", Cell::new(image.size))
        .push("stored", safety(image))
        .push("cmdline", Cell::or_dash(Some(&image.cmdline)))
        .push("created", Cell::new(image.meta.created_at));
    let mut table = Table::new(&["FILE", ">SIZE", ">VIRTUAL SIZE", "DIGEST"]);
    for file in &image.files {
        let seen = Some(file.virtual_size).filter(|size| *size != ByteCount::ZERO);
        table.row(vec![
            Cell::new(role(file.role)),
            Cell::new(file.size),
            Cell::or_dash(seen),
            Cell::dim(file.digest),
        ]);
    }
    let files = invocation.output.table_or(&table, "no files");
    format!("{}\n{files}", invocation.output.fields(&fields))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;
    use crate::testing::with_meta;
    use serde_json::json;

    #[test]
    fn an_image_is_listed_with_its_files_and_whether_it_is_safe() {
        let image = |name: &str, safe: bool| -> ImageView {
            serde_json::from_value(with_meta(json!({
                "id": "ab".repeat(32), "name": name, "size": 14_680_064,
                "files": [
                    { "role": "kernel", "digest": "01".repeat(32), "size": 10_485_760, "virtual_size": 0 },
                    { "role": "qcow2-disk", "digest": "02".repeat(32), "size": 4_194_304, "virtual_size": 10_737_418_240_u64 },
                ],
                "cmdline": "console=ttyS0", "holders": [1, 2], "safe": safe,
                "created_at": "2026-11-21T07:00:00.000Z", "spec": { "manifest": "ab".repeat(32) },
            })))
            .unwrap()
        };
        insta::assert_snapshot!(list(&invocation(), &[image("tiny", true), image("debian-12", false)]), @r"
        NAME         SIZE  FILES               STORED                          AGE  ID
        tiny       14 MiB  kernel, qcow2 disk  on 2 members                     1h  abababab
        debian-12  14 MiB  kernel, qcow2 disk  under-replicated, on 2 members   1h  abababab
        ");
        insta::assert_snapshot!(show(&invocation(), &image("tiny", true)), @r"
        name:     tiny
        id:       abababababababababababababababababababababababababababababababab
        size:     14 MiB
        stored:   on 2 members
        cmdline:  console=ttyS0
        created:  2026-11-21T07:00:00.000Z

        FILE          SIZE  VIRTUAL SIZE  DIGEST
        kernel      10 MiB             -  0101010101010101010101010101010101010101010101010101010101010101
        qcow2 disk   4 MiB        10 GiB  0202020202020202020202020202020202020202020202020202020202020202
        ");
    }
}
