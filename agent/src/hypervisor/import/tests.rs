//! Tests of the conversion of domain XML to VM specs.

use serde_json::json;

use super::*;

/// A typical domain from `virt-install`, including libvirt's defaults.
const PLAIN: &str = "<domain type='kvm'>
  <name>Mail</name>
  <uuid>0191e7a0-0000-7000-8000-000000000001</uuid>
  <metadata><libosinfo:os xmlns:libosinfo='http://libosinfo.org/xmlns/libvirt/domain/1.0'/></metadata>
  <memory unit='KiB'>2097152</memory>
  <currentMemory unit='KiB'>1048576</currentMemory>
  <vcpu placement='static' current='2'>4</vcpu>
  <os><type arch='ARCH' machine='pc-q35-7.2'>hvm</type><boot dev='hd'/></os>
  <features><acpi/><apic/><vmport state='off'/></features>
  <cpu mode='host-passthrough' check='none' migratable='on'/>
  <clock offset='utc'><timer name='rtc' tickpolicy='catchup'/><timer name='hpet' present='no'/></clock>
  <on_crash>destroy</on_crash>
  <pm><suspend-to-mem enabled='no'/></pm>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2' cache='none' discard='unmap'/>
      <source file='/srv/mail.qcow2'/>
      <target dev='vda' bus='virtio'/>
      <address type='pci' domain='0x0000' bus='0x04' slot='0x00' function='0x0'/>
    </disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2'/>
      <source file='/srv/spool.qcow2'/>
      <target dev='sda' bus='scsi'/>
      <serial>spool</serial>
    </disk>
    <disk type='file' device='cdrom'><target dev='sdb' bus='sata'/><readonly/></disk>
    <controller type='scsi' index='0' model='virtio-scsi'/>
    <controller type='pci' index='0' model='pcie-root'/>
    <interface type='bridge'>
      <mac address='52:54:00:12:34:56'/>
      <source bridge='br0'/>
      <vlan><tag id='12'/></vlan>
      <virtualport type='openvswitch'><parameters interfaceid='x'/></virtualport>
      <model type='virtio'/>
    </interface>
    <serial type='pty'><target type='isa-serial' port='0'/></serial>
    <console type='pty'><target type='serial' port='0'/></console>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <input type='tablet' bus='usb'/>
    <graphics type='vnc' port='-1' autoport='yes'/>
    <video><model type='virtio'/></video>
    <memballoon model='virtio'/>
  </devices>
</domain>";

/// Converts [`PLAIN`] with the first `from` replaced by `to`.
fn edited(from: &str, to: &str) -> ImportedDomain {
    assert!(PLAIN.contains(from), "{from}");
    let xml = PLAIN.replacen(from, to, 1).replace("ARCH", std::env::consts::ARCH);
    read(&xml, DomainType::Kvm, &|_, _| Ok(ByteCount::gib(8))).unwrap()
}

#[test]
fn typical_domain_converts_without_loss() {
    let ImportedDomain { spec, blockers, dropped, .. } = edited("", "");
    assert_eq!((blockers, dropped), (vec![], vec![]));
    let expected = json!({
        "cpus": 2, "cpus_max": 4, "memory": "1GiB", "memory_max": "2GiB",
        "cpu_model": "host-passthrough", "machine": "pc-q35-7.2", "display": "vnc",
        "video": "virtio", "boot_order": ["disk"], "cdroms": [{ "slot": 1 }],
        "disks": [
            { "name": "vda", "size": "8GiB", "bus": "virtio", "cache": "none", "slot": 0, "pci_slot": 4 },
            { "name": "spool", "size": "8GiB", "bus": "scsi", "cache": "writeback", "slot": 0 },
        ],
        "networks": [{ "bridge": "br0", "vlan": 12, "model": "virtio", "mac": "52:54:00:12:34:56" }],
    });
    assert_eq!(spec, serde_json::from_value::<VmSpec>(expected).unwrap());
}

#[test]
fn boot_order_sound_uefi_and_topology_are_carried_over() {
    for (from, to, field, value) in [
        ("</serial>", "</serial><boot order='1'/>", "/disks/0/name", json!("spool")),
        ("<video>", "<sound model='ich6'/><video>", "/sound", json!(true)),
        ("<os>", "<os firmware='efi'>", "/firmware", json!("uefi")),
        ("'on'/>", "'on'><topology cores='2' threads='2'/></cpu>", "/topology/threads", json!(2)),
        ("'utc'", "'localtime'", "/clock", json!("localtime")),
        ("<apic/>", "<hyperv><vapic state='on'/></hyperv>", "/hyperv", json!(true)),
        ("virtio-scsi", "lsilogic", "/scsi_controller", json!("lsilogic")),
    ] {
        let xml = PLAIN.replacen(from, to, 1).replace("<boot dev='hd'/>", "");
        let ImportedDomain { spec, disks, blockers, dropped } = edited(PLAIN, &xml);
        assert_eq!((blockers, dropped), (vec![], vec![]));
        assert_eq!(json!(spec).pointer(field), Some(&value));
        assert_eq!(disks[0].file.contains("spool"), spec.disks[0].name.as_str() == "spool");
    }
}

#[test]
fn settings_that_a_vm_cannot_have_are_listed_as_dropped() {
    for (from, to, expected) in [
        ("<pm>", "<memoryBacking/><pm>", "memoryBacking"),
        ("placement='static'", "cpuset='0-3'", "vcpu cpuset=0-3"),
        ("<video>", "<hostdev/><hostdev/><video>", "hostdev"),
        ("cache='none'", "io='native'", "disk/driver io=native"),
        (">spool<", ">WD_1<", "disk/serial=WD_1"),
        ("<readonly/>", "<source file='/cd.iso'/>", "the CD in drive sdb"),
        ("</serial>", "</serial><readonly/>", "read-only or floppy disk sda"),
        ("slot='0x00'", "slot='0x01'", "the PCI address of vda"),
        ("type='bridge'", "type='direct'", "NIC 52:54:00:12:34:56 of type direct"),
        ("<vlan>", "<filterref/><vlan>", "interface/filterref"),
        ("<vlan>", "<vlan trunk='yes'>", "interface/vlan trunk=yes"),
        ("org.qemu.guest_agent.0", "backup", "channel/target name=backup"),
    ] {
        let ImportedDomain { blockers, dropped, .. } = edited(from, to);
        assert_eq!((blockers, dropped), (vec![], vec![expected.to_owned()]));
    }
}

#[test]
fn settings_that_the_guest_needs_to_reach_its_data_are_blockers() {
    for (from, to, expected) in [
        ("'kvm'", "'xen'", "xen"),
        ("ARCH", "s390x", "s390x"),
        ("</os>", "<kernel>/vmlinuz</kernel></os>", "kernel"),
        ("type='qcow2'", "type='vmdk'", "vda: format vmdk"),
        ("source file", "source dev", "must be a file"),
        ("</serial>", "</serial><encryption/>", "sda: encryption"),
        ("</serial>", "</serial><shareable/>", "sda: shareable"),
        ("bus='scsi'", "bus='usb'", "sda: bus usb"),
        ("<video>", "<tpm><backend type='passthrough'/></tpm><video>", "TPM"),
    ] {
        let blockers = edited(from, to).blockers;
        assert!(blockers.concat().contains(expected), "{to}: {blockers:?}");
    }
}
