//! Derives a plain libvirt domain from a NovaCron VM, so that benchmarks can run the same guest
//! without NovaCron.

use anyhow::{Context, Result};
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::virsh;
use novacron_tests::lab::namespace::HostNamespace;

pub(crate) const NAME: &str = "plain";
const ID: &str = "0c0ffee0-2222-4222-8333-444455556667";

/// Returns the domain XML of `vm` with a new name and UUID and without NovaCron's metadata.
pub(crate) fn domain(fleet: &Fleet, space: &HostNamespace, vm: &str) -> Result<String> {
    let xml = virsh(space, &["dumpxml", "--inactive", &fleet.vm(vm)?.meta.id.to_string()])?;
    rename(&xml).context("read the VM's domain")
}

fn rename(xml: &str) -> Option<String> {
    let (head, rest) = xml.split_once("<name>")?;
    let (_, rest) = rest.split_once("</uuid>")?;
    let (before, rest) = rest.split_once("<metadata>")?;
    let (_, after) = rest.split_once("</metadata>")?;
    Some(format!("{head}<name>{NAME}</name><uuid>{ID}</uuid>{before}{after}"))
}
