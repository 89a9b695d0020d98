//! The options of `novacron vm create` for pinned CPUs, hugepages and devices.

use std::collections::BTreeMap;

use clap::Args;
use novacron_protocol::Name;
use serde_json::{Map, Value, json};

#[derive(Debug, Args)]
pub(super) struct DedicatedArgs {
    /// Pin each vCPU to a host CPU that no other VM uses
    #[arg(long)]
    dedicated_cpus: bool,
    /// Back the memory with hugepages of this size
    #[arg(long, value_name = "SIZE", value_parser = ["2MiB", "1GiB"])]
    hugepages: Option<String>,
    /// Divide vCPUs and memory evenly over this many host NUMA nodes
    #[arg(long, value_name = "COUNT")]
    numa_nodes: Option<u8>,
    /// Pass through PCI devices, such as GPUs, from this device pool (repeatable)
    #[arg(long = "device", value_name = "POOL[=COUNT]", value_parser = parse_device)]
    devices: Vec<(Name, u16)>,
    /// Attach the USB device, serial port, drive or folder that a host offers under this name (repeatable)
    #[arg(long = "host-device", value_name = "NAME")]
    host_devices: Vec<Name>,
}

impl DedicatedArgs {
    /// Overrides the fields of `spec` for which an option was given.
    pub(super) fn add_to(&self, spec: &mut Map<String, Value>) {
        let mut devices = BTreeMap::<&str, u64>::new();
        for (pool, count) in &self.devices {
            *devices.entry(pool.as_str()).or_default() += u64::from(*count);
        }
        for (field, value) in [
            ("cpus", json!(self.dedicated_cpus.then_some(true))),
            ("hugepages", json!(self.hugepages)),
            ("numa_nodes", json!(self.numa_nodes)),
            ("devices", json!((!devices.is_empty()).then_some(&devices))),
            ("host_devices", json!((!self.host_devices.is_empty()).then_some(&self.host_devices))),
        ] {
            // The API reports a `dedicated` that is not an object.
            if !value.is_null()
                && let Value::Object(fields) = spec.entry("dedicated").or_insert_with(|| json!({}))
            {
                fields.insert(field.to_owned(), value);
            }
        }
    }
}

fn parse_device(text: &str) -> Result<(Name, u16), String> {
    let (pool, count) = text.split_once('=').unwrap_or((text, "1"));
    let count = count.parse().map_err(|_| "expected POOL or POOL=COUNT, such as a100=2")?;
    Ok((pool.parse::<Name>().map_err(|error| error.to_string())?, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_devices_add_up_and_other_fields_of_the_file_stay() {
        let devices = ["gpu", "nic", "gpu=2"].map(|text| parse_device(text).unwrap()).into();
        let args = DedicatedArgs {
            dedicated_cpus: false,
            hugepages: None,
            numa_nodes: None,
            devices,
            host_devices: Vec::new(),
        };
        let mut spec = json!({ "dedicated": { "cpus": true } });
        args.add_to(spec.as_object_mut().unwrap());
        assert_eq!(spec["dedicated"], json!({ "cpus": true, "devices": { "gpu": 3, "nic": 1 } }));
        assert!(parse_device("gpu=-1").is_err());
    }
}
