//! `novacron image replicate`: copies an image to a peer cluster.

use std::time::Duration;

use novacron_api::image::{ImageReplicated, ImageView, ReplicateImage};
use novacron_client::{ApiRequest, JsonResponse};
use novacron_protocol::Name;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::progress::Progress;
use crate::resolve;

/// The member responds when the copy is complete, and fails it if the peer stalls.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, clap::Args)]
pub(crate) struct ReplicateArgs {
    /// Name or ID of the image
    image: String,
    /// Copy the image to this peer
    #[arg(long, value_name = "PEER")]
    to_cluster: Name,
    /// Name the copy [default: the image's name]
    #[arg(long)]
    name: Option<Name>,
}

pub(super) fn run(invocation: &Invocation, args: ReplicateArgs) -> CliResult {
    let client = invocation.client()?;
    let image = resolve::find::<ImageView>(client, &args.image)?.view;
    let body = ReplicateImage { to_cluster: args.to_cluster, name: args.name };
    let request = ApiRequest::post_json(&format!("/images/{}/replicate", image.meta.id), &body);
    let progress = Progress::start();
    progress.set(format!("copying {}", image.meta.name), image.size.to_string());
    let response: JsonResponse<ImageReplicated> =
        client.execute(&request.extend_timeout(COPY_TIMEOUT))?.json()?;
    drop(progress);
    let (ImageReplicated { name, sent }, peer) = (&response.view, &body.to_cluster);
    let text = format!("cluster {peer} has image {name}; sent {sent} ({})\n", invocation.took());
    invocation.output.print(&response.value, text)
}
