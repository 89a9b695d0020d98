//! `novacron_image`: a disk or ISO image that a member downloads, or that the provider uploads.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use novacron_api::ProblemCode;
use novacron_client::{ApiRequest, encode};
use ring::digest;
use serde_json::{Value, json};

use super::collection::Collection;
use super::{ID, IN_PROJECT, Kind, LABELS, Lifecycle, NAME, group};
use crate::client;
use crate::field::Shape::Text;
use crate::field::{IMPORTED, flag, optional};
use crate::wire::{self, text};

pub const KIND: Kind = Kind {
    name: "image",
    noun: "image",
    plural: "images",
    outer: &[
        ID,
        NAME,
        IN_PROJECT,
        LABELS,
        optional("source", Text).kept().note(
            "A name in the image catalogue or an HTTP(S) URL, which a member downloads. A URL \
             needs the permission `write members`.",
        ),
        optional("file", Text).kept().note("A local qcow2, raw or ISO file to upload instead."),
        optional("checksum", Text).kept().note(
            "`sha256:HEX` or `sha512:HEX` of the content. With `source`, also the URL of a \
             checksum list.",
        ),
        flag("convert").kept().note(
            "Whether the member unpacks archives and converts other disk formats. Needs the \
             permission `write members`.",
        ),
    ],
    spec: &[],
    immutable: &["/name", "/project", "/source", "/file", "/checksum"],
    lifecycle: &ImageLifecycle,
};

struct ImageLifecycle;

fn verify(path: &Path, checksum: &str) -> Result<()> {
    let (mut hash, expected) = match checksum.split_once(':') {
        Some(("sha256", hex)) => (digest::Context::new(&digest::SHA256), hex),
        Some(("sha512", hex)) => (digest::Context::new(&digest::SHA512), hex),
        _ => bail!("the `checksum` of a file must be sha256:HEX or sha512:HEX"),
    };
    let (mut file, mut buffer) = (client::open(path)?, vec![0; 1 << 20]);
    while let length @ 1.. = file.read(&mut buffer)? {
        hash.update(&buffer[..length]);
    }
    let actual: String = hash.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    ensure!(actual.eq_ignore_ascii_case(expected), "{} has the checksum {actual}", path.display());
    Ok(())
}

impl Lifecycle for ImageLifecycle {
    fn validate(&self, config: &Value) -> Result<()> {
        let (source, file) = (&config["source"], &config["file"]);
        // `-generate-config-out` copies both from the state of an imported image.
        if source == IMPORTED && file == IMPORTED {
            return Ok(());
        }
        let is_known = wire::is_known(source) && wire::is_known(file);
        ensure!(!is_known || source.is_null() != file.is_null(), "set either `source` or `file`");
        Ok(())
    }

    fn fetch(&self, api: &Collection<'_>, state: &Value) -> Result<Option<Value>> {
        Ok(api.get(text(&state["id"]))?.map(|mut view| {
            // The cluster does not record where an image came from.
            for name in ["source", "file", "checksum"] {
                view[name] = IMPORTED.into();
            }
            view
        }))
    }

    /// Imports have no dry run.
    fn check_create(&self, _: &Collection<'_>, planned: &Value) -> Result<()> {
        ensure!(
            ["source", "file", "checksum"].iter().all(|name| planned[name] != IMPORTED),
            "remove the values `{IMPORTED}`, and set `source` or `file`"
        );
        Ok(())
    }

    /// An image that keeps its name must be deleted first, which a group prevents.
    fn check_replace(&self, api: &Collection<'_>, prior: &Value, planned: &Value) -> Result<()> {
        let is_user = |group: &Value| group["spec"]["template"]["image"] == prior["id"];
        if ["project", "name"].iter().all(|name| planned[name] == prior[name])
            && let Some(group) = api.sibling(&group::KIND).find(is_user)?
        {
            bail!(
                "instance group {} uses it; give the new image another `name`, and set \
                 `lifecycle {{ create_before_destroy = true }}`",
                text(&group["name"])
            );
        }
        Ok(())
    }

    fn create(&self, api: &Collection<'_>, planned: &Value) -> Result<Value> {
        let [name, source, checksum, convert] =
            ["name", "source", "checksum", "convert"].map(|name| &planned[name]);
        let import = |route: &str| {
            let target = format!("/image-imports/{route}convert={convert}");
            // A member responds only when the transfer is complete.
            ApiRequest::post_empty(&api.scoped(&target)).extend_timeout(api.client.timeout)
        };
        let pull = json!({ "name": name, "source": source, "checksum": checksum });
        let Some(path) = planned["file"].as_str().map(Path::new) else {
            return api.client.send(&import("pull?").json(&pull));
        };
        checksum.as_str().map_or(Ok(()), |checksum| verify(path, checksum))?;
        let (name, size) = (text(name), client::open(path)?.metadata()?.len());
        let was_free = api.get(name)?.is_none();
        match api.client.send(&import(&format!("upload?name={}&", encode(name))).file(path)) {
            // Uploads have no idempotency key, so a retry can find the result of its first attempt.
            Err(error) if was_free && client::is_problem(&error, ProblemCode::NameTaken) => {
                api.get(name)?.filter(|image| image["size"] == size).ok_or(error)
            }
            result => result,
        }
    }

    /// Sets the labels, which an import does not take.
    fn finish_create(&self, api: &Collection<'_>, state: &Value) -> Result<()> {
        api.update(&json!({ "id": state["id"], "labels": {} }), state)
    }
}
