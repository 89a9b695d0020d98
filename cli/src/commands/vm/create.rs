//! `novacron vm create`: builds a spec from options and creates one or several VMs.

use std::fs;
use std::path::PathBuf;

use clap::Args;
use novacron_protocol::limits::{VCPUS_MAX, VCPUS_MIN};
use novacron_protocol::storage::replica::Replication;
use novacron_protocol::vm::CloudInit;
use novacron_protocol::{ByteCount, ImageId, Labels, Name};
use serde_json::{Value, json};

use super::dedicated::DedicatedArgs;
use super::import::{NetworkTarget, parse_network};
use super::spec_file::{SpecFile, complete_spec};
use super::{batch, cloud_init, post, read_text, start_choice};
use crate::commands::federation::placement::GlobalPlacementArgs;
use crate::commands::image::{self, SourceFile, SourceRole, StoredImage, WorkDir};
use crate::commands::resource::parse_label;
use crate::commands::resource::with_site;
use crate::commands::scheduling::rules::PlacementArgs;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::wait::{self, Detach};

/// Name of the image that backs the root disks of VMs that are installed from a CD.
const EMPTY_IMAGE: &str = "empty-disk";

#[derive(Debug, Args)]
pub(crate) struct CreateVmArgs {
    /// Name of the VM: lower-case letters, digits and inner hyphens
    #[arg(required_unless_present = "file")]
    name: Option<Name>,
    /// Boot from this image (name or ID)
    #[arg(long, value_name = "IMAGE", required_unless_present_any = ["file", "isos"])]
    image: Option<String>,
    /// Add a CD drive with this image (repeatable); without --image, the root disk starts empty
    #[arg(long = "iso", value_name = "IMAGE")]
    isos: Vec<String>,
    /// Add a NIC on NETWORK[=IP[,IP]], bridge:NAME[:VLAN], libvirt:NAME[:VLAN] or default
    /// (repeatable); none adds no NIC
    #[arg(long = "network", value_name = "NETWORK", value_parser = parse_network)]
    networks: Vec<NetworkTarget>,
    /// Create this many VMs, named NAME-1, NAME-2 and so on
    #[arg(long, conflicts_with = "dry_run", value_parser = clap::value_parser!(u16).range(1..=1000))]
    count: Option<u16>,
    /// Choose hardware that suits this guest OS [default: linux]
    #[arg(long, value_name = "OS", value_parser = ["linux", "windows", "generic"])]
    os: Option<String>,
    /// Set the number of virtual CPUs [default: 1; 2 for Windows]
    #[arg(long, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(i64::from(VCPUS_MIN)..=i64::from(VCPUS_MAX)))]
    cpus: Option<u32>,
    /// Set the memory size, such as 512MiB or 2GiB [default: 512MiB; 4GiB for Windows]
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteCount>,
    /// Reserve memory so that the running VM can grow to this size [default: --memory]
    #[arg(long, value_name = "SIZE")]
    memory_max: Option<ByteCount>,
    /// Let the running VM grow to this size by hotplug, without reserving the memory
    #[arg(long, value_name = "SIZE", conflicts_with = "memory_max")]
    memory_hotplug_max: Option<ByteCount>,
    #[command(flatten)]
    dedicated: DedicatedArgs,
    /// Set the root disk size, at least that of the image [default: the image's size]
    #[arg(long, value_name = "SIZE")]
    disk: Option<ByteCount>,
    /// Put the root disk in this storage pool
    #[arg(long, value_name = "POOL")]
    pool: Option<Name>,
    /// Add a label to the VM (repeatable)
    #[arg(short = 'l', long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<String>,
    /// Place the VM only on a host with this label (repeatable)
    #[arg(long = "host-label", value_name = "KEY=VALUE", value_parser = parse_label)]
    host_labels: Vec<String>,
    /// Keep the VM in this site
    #[arg(long, conflicts_with = "across_sites")]
    site: Option<Name>,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Authorize the SSH public keys in this file (repeatable)
    #[arg(long = "ssh-key", value_name = "FILE")]
    ssh_keys: Vec<PathBuf>,
    /// Pass this file, which may be gzipped, to the guest as user-data
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// Pass the value of this secret to the guest as user-data
    #[arg(long, value_name = "SECRET", conflicts_with = "user_data")]
    user_data_secret: Option<Name>,
    /// Start the VM on another host if its host fails: `restart` (the default) needs a shared
    /// --pool or --replicate; `recreate` starts from the image, without the VM's data; `restore`
    /// uses the latest backup
    #[arg(long, value_name = "POLICY", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "restart", value_parser = ["restart", "recreate", "restore"])]
    ha: Option<String>,
    /// Reject requests to delete the VM until `vm unprotect` is run
    #[arg(long)]
    protect: bool,
    /// Replicate the disks to another host at this interval, such as 15m, or with every write: `sync`
    /// [default with --ha: `sync`, if an LVM or ZFS pool allows it]
    #[arg(long, value_name = "DURATION|sync")]
    replicate: Option<Replication>,
    /// Raise an alert if the latest backup is older than this, such as 26h
    #[arg(long, value_name = "DURATION")]
    rpo: Option<novacron_protocol::vm::RecoveryPointObjective>,
    /// Read the spec from a TOML or YAML file; other options override it
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Create the VM without starting it
    #[arg(long)]
    stopped: bool,
    /// Show where the VM would be placed, without creating it
    #[arg(long, visible_alias = "explain", conflicts_with = "detach")]
    dry_run: bool,
    #[command(flatten)]
    global: GlobalPlacementArgs,
    #[command(flatten)]
    work_dir: WorkDir,
    #[command(flatten)]
    detach: Detach,
}

pub(super) fn run(invocation: &Invocation, args: &CreateVmArgs) -> CliResult {
    let client = invocation.client()?;
    let mut file = args.file.as_deref().map_or(Ok(SpecFile::default()), SpecFile::read)?;
    args.add_to(&mut file)?;
    args.dedicated.add_to(&mut file.spec);
    let Some(name) = args.name.clone().or(file.name) else {
        return Err(CliError::new("the VM needs a name")
            .hint("pass the name as an argument, or set `name` in the file"));
    };
    complete_spec(client, &mut file.spec, &Value::Null)?;
    let mut spec = Value::Object(file.spec);
    super::replicate::choose_default(invocation, &mut spec)?;
    let names = args.count.map(|count| numbered_names(&name, count, &spec)).transpose()?;
    let start = start_choice(args.stopped);
    let request = |name: &Name, spec: &Value| json!({ "name": name, "spec": spec, "start": start });
    if spec["image"].is_null() && !args.isos.is_empty() {
        if spec["disk"].is_null() {
            return Err(CliError::new("a VM without an image needs a disk size")
                .hint("add an option such as `--disk 40GiB`"));
        }
        // Most installers show nothing on the serial console.
        if spec["display"].is_null() {
            spec["display"] = json!("vnc");
        }
        spec["image"] = json!(empty_image(invocation, args)?);
    }
    if args.global.is_requested(invocation)? {
        if names.is_some() {
            return Err(CliError::new("--count cannot be combined with `--cluster auto`"));
        }
        let request = request(&name, &spec);
        if args.dry_run {
            return args.global.explain(invocation, &request);
        }
        let chosen = args.global.reserve(invocation, &request)?;
        return post(&chosen, &name, &request, false, args.detach);
    }
    let Some(names) = names else {
        return post(invocation, &name, &request(&name, &spec), args.dry_run, args.detach);
    };
    // Validate all requests first, so that a name in use does not leave a partial set of VMs.
    for name in &names {
        client.post::<Value>("/vms?dry_run=true", &request(name, &spec))?;
    }
    let sent = names.iter().map(|name| (name.clone(), client.post("/vms", &request(name, &spec))));
    batch::finish(invocation, sent.collect(), args.detach)
}

/// Returns the names of `count` VMs. Fails if `spec` has settings that VMs cannot share.
fn numbered_names(prefix: &Name, count: u16, spec: &Value) -> CliResult<Vec<Name>> {
    let any_has = |list: &str, field: &str| {
        spec[list].as_array().into_iter().flatten().any(|item| !item[field].is_null())
    };
    let unique = [
        (any_has("networks", "mac"), "MAC address"),
        (any_has("networks", "addresses"), "IP address"),
        (any_has("disks", "volume"), "volume"),
        (!spec["cloud_init"]["hostname"].is_null(), "host name"),
        (!spec["cloud_init"]["network_config"].is_null(), "network_config"),
    ];
    if let Some((_, setting)) = unique.iter().find(|(is_set, _)| *is_set && count > 1) {
        return Err(CliError::new(format!("cannot create {count} VMs with the same {setting}"))
            .hint("remove the setting, or describe each VM in a manifest for `novacron apply`"));
    }
    let names = (1..=count).map(|number| format!("{prefix}-{number}").parse::<Name>());
    names.collect::<Result<_, _>>().map_err(|error| CliError::new(format!("--count: {error}")))
}

/// Returns the image of an empty disk, which is uploaded on first use.
fn empty_image(invocation: &Invocation, args: &CreateVmArgs) -> CliResult<ImageId> {
    let client = invocation.client()?;
    let (id, stored) = args.work_dir.run(|workspace, progress| {
        let path = workspace.new_dir()?.join(EMPTY_IMAGE);
        fs::write(&path, vec![0; 1 << 20])
            .map_err(|error| CliError::new(format!("cannot write {}: {error}", path.display())))?;
        let sources = vec![SourceFile { path, role: SourceRole::RawDisk }];
        let prepared = image::hash(invocation, sources, String::new(), progress)?;
        if image::find(client, &prepared.id)?.is_some() {
            return Ok((prepared.id, None));
        }
        if args.dry_run {
            return Err(CliError::new(format!("a dry run cannot create the image {EMPTY_IMAGE}"))
                .hint("add --image with any image to check the placement"));
        }
        let name = EMPTY_IMAGE.parse().expect("the constant is a valid name");
        Ok((prepared.id, Some(image::store(client, &name, &prepared, progress)?)))
    })?;
    if let Some(StoredImage::New(operation)) = stored {
        wait::ensure_done(&wait::until_end(client, *operation)?.view)?;
    }
    Ok(id)
}

impl CreateVmArgs {
    /// Overrides fields of `file` with the command-line options.
    fn add_to(&self, file: &mut SpecFile) -> CliResult {
        if self.networks.len() > 1 && self.networks.iter().any(|network| network.0.is_none()) {
            return Err(CliError::new("`--network none` cannot be combined with other networks"));
        }
        let spec = &mut file.spec;
        let mut set = |field: &str, value: Option<Value>| {
            spec.extend(value.map(|value| (field.to_owned(), value)));
        };
        set("image", self.image.clone().map(Value::from));
        let drives = self.isos.iter().map(|image| json!({ "image": image }));
        set("cdroms", (!self.isos.is_empty()).then(|| drives.collect()));
        let nics = self.networks.iter().filter_map(|network| network.0.clone());
        set("networks", (!self.networks.is_empty()).then(|| nics.collect()));
        set("os", self.os.clone().map(Value::from));
        set("cpus", self.cpus.map(Value::from));
        set("memory", self.memory.map(|memory| memory.0.into()));
        set("memory_max", self.memory_max.map(|memory| memory.0.into()));
        set("memory_hotplug_max", self.memory_hotplug_max.map(|memory| memory.0.into()));
        set("disk", self.disk.map(|disk| disk.0.into()));
        let host_labels = with_site(&self.host_labels, self.site.as_ref());
        let pairs =
            [("labels", "--label", &self.labels), ("host_labels", "--host-label", &host_labels)];
        for (field, option, pairs) in pairs {
            if !pairs.is_empty() {
                let labels = Labels::from_pairs(pairs.iter().map(String::as_str))
                    .map_err(|error| CliError::new(format!("{option}: {error}")))?;
                set(field, Some(json!(labels)));
            }
        }
        if let Some(pool) = &self.pool {
            let Value::Object(root) = spec.entry("root").or_insert_with(|| json!({})) else {
                return Err(CliError::new("root must be a table"));
            };
            root.insert("pool".to_owned(), json!(pool));
        }
        let cloud_init = spec.get("cloud_init").cloned().unwrap_or_else(|| json!({}));
        let Value::Object(mut cloud_init) = cloud_init else {
            return Err(CliError::new("cloud_init must be a table"));
        };
        if !self.ssh_keys.is_empty() {
            let keys: CliResult<Vec<String>> =
                self.ssh_keys.iter().map(|path| read_text(path)).collect();
            let lines = keys?.join("\n");
            let lines =
                lines.lines().map(str::trim).filter(|line| !CloudInit::is_key_comment(line));
            cloud_init.insert("ssh_keys".to_owned(), lines.collect());
        }
        if let Some(path) = &self.user_data {
            cloud_init.insert("user_data".to_owned(), cloud_init::read_user_data(path)?.into());
            cloud_init.remove("user_data_secret");
        }
        if let Some(secret) = &self.user_data_secret {
            cloud_init.insert("user_data_secret".to_owned(), json!(secret));
            cloud_init.remove("user_data");
        }
        if let Some(policy) = &self.ha {
            spec.insert("ha".to_owned(), json!(policy));
        }
        self.placement.add_to(spec)?;
        if self.protect {
            spec.insert("delete_protection".to_owned(), true.into());
        }
        if let Some(rpo) = self.rpo {
            spec.insert("rpo".to_owned(), rpo.to_string().into());
        }
        if let Some(every) = self.replicate {
            spec.insert("replicate".to_owned(), every.to_string().into());
        }
        if !cloud_init.is_empty() {
            spec.insert("cloud_init".to_owned(), cloud_init.into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_vms_cannot_share_an_identity() {
        let prefix = "web".parse().unwrap();
        for spec in [
            json!({ "networks": [{}, { "mac": "52:54:00:00:00:01" }] }),
            json!({ "disks": [{ "volume": "v" }] }),
            json!({ "cloud_init": { "hostname": "www" } }),
            json!({ "cloud_init": { "network_config": "version: 2" } }),
        ] {
            assert_eq!(numbered_names(&prefix, 1, &spec).unwrap()[0].as_str(), "web-1");
            assert!(numbered_names(&prefix, 2, &spec).is_err(), "{spec}");
        }
    }
}
