//! Files that describe a VM, as read by `-f vm.toml` and written by `vm edit`.
//!
//! A file contains the VM's `name` and the fields of `VmSpec`. It may refer to an image by name
//! instead of by ID. Sizes may have units, such as `2GiB`. Only the server validates the fields, so
//! an older CLI can send fields that it does not know.

use std::path::Path;

use novacron_api::image::ImageView;
use novacron_client::Client;
use novacron_manifest as manifest;
use novacron_protocol::{ByteCount, Name};
use serde_json::{Map, Value};

use crate::error::{CliError, CliResult};
use crate::resolve;

/// A parsed VM spec file.
#[derive(Debug, Default, serde::Deserialize)]
pub(crate) struct SpecFile {
    pub(super) name: Option<Name>,
    #[serde(flatten)]
    pub(crate) spec: Map<String, Value>,
}

/// Names of fields, at any depth, that hold a byte count.
pub(super) const SIZES: [&str; 6] =
    ["memory", "memory_max", "memory_hotplug_max", "disk", "size", "bytes_per_second"];

impl SpecFile {
    pub(crate) fn read(path: &Path) -> CliResult<Self> {
        let [file] = manifest::read_documents(path)?.try_into().map_err(|_| {
            CliError::new(format!("{} must describe exactly one VM", path.display()))
                .hint("use `novacron apply` for several resources")
        })?;
        Ok(file)
    }

    /// Renders a spec from the API as TOML.
    pub(super) fn render(name: &Name, spec: &Value, client: &Client) -> CliResult<String> {
        let mut spec = spec.clone();
        for field in spec.as_object_mut().into_iter().flat_map(manifest::image_fields) {
            if let Value::String(id) = field
                && let Ok(image) = client.get::<ImageView>(&format!("/images/{id}"))
            {
                *id = image.view.meta.name.to_string();
            }
        }
        humanize("", &mut spec);
        let text = toml::Value::try_from(spec)
            .and_then(|table| toml::to_string_pretty(&table))
            .map_err(|error| CliError::new(format!("cannot write {name} as a file: {error}")))?;
        Ok(format!("name = \"{name}\"\n{text}"))
    }
}

/// Resolves image names to IDs and fills in the default CPU count, memory and cache modes.
///
/// `current` is the spec that this one replaces, or null.
pub(crate) fn complete_spec(
    client: &Client,
    spec: &mut Map<String, Value>,
    current: &Value,
) -> CliResult {
    manifest::complete_vm_spec(spec, current, |image| {
        Ok(resolve::find::<ImageView>(client, image)?.view.meta.id)
    })
}

/// Removes nulls, which TOML cannot represent, and formats sizes with units.
fn humanize(field: &str, value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            for (field, value) in fields {
                humanize(field, value);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| humanize("", item)),
        Value::Number(number) if SIZES.contains(&field) => {
            if let Some(bytes) = number.as_u64() {
                *value = exact(ByteCount(bytes)).into();
            }
        }
        _ => {}
    }
}

/// Formats a size in the largest unit that divides it exactly.
fn exact(size: ByteCount) -> String {
    let units = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let whole = units.into_iter().find(|(_, scale)| size.0 > 0 && size.0.is_multiple_of(*scale));
    let (unit, scale) = whole.unwrap_or(("B", 1_u64));
    format!("{}{unit}", size.0 / scale)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(text: &str) -> Result<SpecFile, String> {
        let dir = crate::testing::files(&[("vm.toml", text)]);
        SpecFile::read(&dir.path().join("vm.toml")).map_err(|error| error.to_string())
    }

    #[test]
    fn spec_file_parses_to_api_json() {
        let text = "name = 'web1'\nmemory = '2GiB'\ncpus = 2\n[[networks]]\nbridge = 'br0'\n\
                    [cloud_init]\nuser_data = '''\n#cloud-config\n'''";
        let file = parse(text).unwrap();
        assert_eq!(file.name.unwrap().as_str(), "web1");
        let expected = json!({
            "memory": "2GiB", "cpus": 2, "networks": [{ "bridge": "br0" }],
            "cloud_init": { "user_data": "#cloud-config\n" },
        });
        assert_eq!(Value::Object(file.spec), expected);
    }

    #[test]
    fn parse_errors_name_the_line() {
        let error = parse("cpus = 1\nmemory = 2GiB\n").unwrap_err();
        assert!(error.contains("line 2: "), "{error}");
        assert!(parse("name = 'A B'").unwrap_err().contains("line 1: "));
        assert!(parse("name = 1").unwrap_err().contains("line 1: "));
    }

    #[test]
    fn rendered_spec_has_units_and_no_nulls() {
        let mut spec = json!({
            "memory": 3_u64 << 29, "disk": null, "networks": [], "labels": { "size": "2" },
            "disks": [{ "name": "data", "size": 1_000_001, "pool": null }],
        });
        humanize("", &mut spec);
        let text = toml::to_string_pretty(&toml::Value::try_from(spec).unwrap()).unwrap();
        insta::assert_snapshot!(text, @r#"
        memory = "1536MiB"
        networks = []

        [[disks]]
        name = "data"
        size = "1000001B"

        [labels]
        size = "2"
        "#);
        assert_eq!("1000001B".parse(), Ok(ByteCount(1_000_001)));
    }
}
