//! Completes the spec of a VM as people write it to what the API takes.

use novacron_protocol::{ByteCount, ImageId};
use serde_json::{Map, Value};

/// The default CPU count and memory are enough for a small Linux guest.
const CPUS: u32 = 1;
const MEMORY: ByteCount = ByteCount::mib(512);
/// The minimum that the installer of Windows 11 accepts.
const WINDOWS_CPUS: u32 = 2;
const WINDOWS_MEMORY: ByteCount = ByteCount::gib(4);

/// Replaces image names by IDs, and fills in the default CPU count, memory and cache modes.
///
/// `current` is the spec that this one replaces, or null.
///
/// # Errors
/// The first error of `find_image`.
pub fn complete_vm_spec<E>(
    spec: &mut Map<String, Value>,
    current: &Value,
    mut find_image: impl FnMut(&str) -> Result<ImageId, E>,
) -> Result<(), E> {
    fill_sizes(spec);
    fill_cache_modes(spec, current);
    // A user may edit a VM without the permission to read the images that it already has.
    let mut stored = current.as_object().cloned().unwrap_or_default();
    let kept: Vec<Value> = image_fields(&mut stored).into_iter().map(Value::take).collect();
    for field in image_fields(spec).into_iter().filter(|field| !kept.contains(field)) {
        if let Value::String(text) = field {
            *text = find_image(text)?.to_string();
        }
    }
    Ok(())
}

fn fill_sizes(spec: &mut Map<String, Value>) {
    let is_windows = spec.get("os").is_some_and(|os| os == "windows");
    let (cpus, memory) = if is_windows { (WINDOWS_CPUS, WINDOWS_MEMORY) } else { (CPUS, MEMORY) };
    spec.entry("cpus").or_insert(cpus.into());
    spec.entry("memory").or_insert(memory.0.into());
}

/// Gives each disk without a cache mode `auto`. The API's default is `writeback`, and a disk that has
/// it in `current` keeps it, so that an unchanged file changes no VM.
fn fill_cache_modes(spec: &mut Map<String, Value>, current: &Value) {
    let fill = |disk: &mut Value, old: Option<&Value>| {
        let keeps_writeback = old.is_some_and(|old| old["cache"] == "writeback");
        if let Value::Object(disk) = disk {
            disk.entry("cache")
                .or_insert(if keeps_writeback { "writeback" } else { "auto" }.into());
        }
    };
    fill(spec.entry("root").or_insert_with(|| Map::new().into()), current.get("root"));
    for disk in spec.get_mut("disks").and_then(Value::as_array_mut).into_iter().flatten() {
        let mut old = current["disks"].as_array().into_iter().flatten();
        let old = old.find(|old| old["name"] == disk["name"]);
        fill(disk, old);
    }
}

/// Returns the fields of `spec` that refer to an image.
pub fn image_fields(spec: &mut Map<String, Value>) -> Vec<&mut Value> {
    let mut fields = Vec::new();
    for (name, value) in spec {
        match name.as_str() {
            "image" => fields.push(value),
            "cdroms" => {
                let drives = value.as_array_mut().into_iter().flatten();
                fields.extend(drives.filter_map(|drive| drive.get_mut("image")));
            }
            _ => {}
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn omitted_cache_mode_is_auto_unless_the_disk_has_the_default_of_the_api() {
        let disk = |name, cache| json!({ "name": name, "cache": cache });
        let text = "disks = [{ name = 'new' }, { name = 'old' }, { name = 'tmp' }, { name = 'set', cache = 'none' }]";
        let mut spec = toml::from_str(text).unwrap();
        fill_cache_modes(
            &mut spec,
            &json!({ "disks": [disk("old", "writeback"), disk("tmp", "unsafe")] }),
        );
        let disks = [
            disk("new", "auto"),
            disk("old", "writeback"),
            disk("tmp", "auto"),
            disk("set", "none"),
        ];
        assert_eq!(json!(spec), json!({ "root": { "cache": "auto" }, "disks": disks }));
    }

    #[test]
    fn windows_defaults_to_the_sizes_that_its_installer_requires() {
        let mut spec = toml::from_str("os = 'windows'").unwrap();
        fill_sizes(&mut spec);
        assert_eq!(json!(spec), json!({ "os": "windows", "cpus": 2, "memory": 4_u64 << 30 }));
    }
}
