//! OVA, OVF and VMX files.

use std::fs;

use novacron_import::ImportResult;
use novacron_import::appliance::{Appliance, SourceHardware, SourceNic};
use novacron_protocol::ByteCount;

use crate::fixture::Folder;

const MANIFEST: &str = "sha256sum --tag a.ovf *.vmdk >a.mf";
const PACK: &str = "tar cf a.ova a.ovf a.mf *.vmdk";

fn load(script: &str, file: &str) -> ImportResult<SourceHardware> {
    let folder = Folder::new();
    fs::write(folder.path("a.ovf"), include_str!("../sample.ovf")).unwrap();
    fs::write(folder.path("a.vmx"), include_str!("../sample.vmx")).unwrap();
    folder.sh(&format!("touch root.vmdk data.vmdk; {script}"));
    Ok(Appliance::load(&folder.workspace(), &folder.path(file))?.hardware)
}

fn assert_devices(hardware: &SourceHardware) {
    let files: Vec<_> = hardware.disks.iter().filter_map(|disk| disk.file.as_deref()).collect();
    assert_eq!(files, ["root.vmdk", "data.vmdk"]);
    let mac = Some("00:50:56:01:02:03".parse().unwrap());
    assert_eq!(
        hardware.nics,
        [SourceNic { network: "VM Network".into(), mac, model: "vmxnet3".into(), connected: true }]
    );
}

#[test]
fn ova_yields_the_hardware_of_its_default_configuration() {
    let script =
        format!("sed -i 's/bios/efi/; s/otherGuest/windows9Guest/' a.ovf; {MANIFEST}; {PACK}");
    let vm = load(&script, "a.ova").unwrap();
    assert_devices(&vm);
    assert_eq!((vm.cpus, vm.cores_per_socket, vm.memory), (2, Some(2), ByteCount::mib(64)));
    assert!(vm.uefi && vm.windows && !vm.secure_boot);
    assert_eq!(vm.disks[2].size, ByteCount::mib(8));
    assert_eq!(vm.dropped, ["Floppy 1"]);
}

#[test]
fn ovf_dialects_yield_the_same_hardware() {
    let expected = load("", "a.ovf").unwrap();
    for edit in [
        r#"s,<VirtualSystem ,<Content type="ovf:VirtualSystem_Type" ,; s,/VirtualSystem>,/Content>,"#,
        r#"s,ovf:capacity="8",ovf:fileRef="" &,"#,
        r#"s,"8","${mib}",; s,<Operating,<Property key="mib" value="8"/>&,"#,
        "s,<vmw:Config,<Item><r:Limit>9</r:Limit><r:ResourceType>4</r:ResourceType></Item>&,",
        "s,<r:HostResource>ovf:/disk/d3</r:HostResource>,<r:VirtualQuantity>8</r:VirtualQuantity>\
         <r:AllocationUnits>byte * 1024 * 1024</r:AllocationUnits>,",
        r"1s,^,\xef\xbb\xbf,",
    ] {
        assert_eq!(load(&format!("sed -i '{edit}' a.ovf"), "a.ovf").expect(edit), expected);
    }
}

#[test]
fn ovf_boot_order_selects_the_root_disk() {
    let script = r#"sed -i 's,d2</r:HostResource>,&<r:InstanceID>7</r:InstanceID>,
        s,<Operating,<vmw:BootOrderSection instanceId="7" type="disk"/>&,' a.ovf"#;
    assert_eq!(load(script, "a.ovf").unwrap().disks[0].file.as_deref(), Some("data.vmdk"));
}

#[test]
fn vmx_yields_present_devices_in_numeric_order() {
    let vm = load("", "a.vmx").unwrap();
    assert_devices(&vm);
    assert_eq!((vm.cpus, vm.memory), (4, ByteCount::gib(4)));
    assert!(vm.uefi && vm.windows && vm.secure_boot);
    assert_eq!(vm.dropped, ["CD drive ide1:0", "host device scsi0:4"]);
}

#[test]
fn bad_appliance_is_refused() {
    for (script, file, cause) in [
        (
            format!("{MANIFEST}; echo >data.vmdk; {PACK}").as_str(),
            "a.ova",
            "data.vmdk has checksum",
        ),
        ("rm data.vmdk", "a.ovf", "data.vmdk, which cannot be read"),
        ("sed -i s,root.vmdk,../root.vmdk, a.ovf", "a.ovf", "outside its folder"),
        ("ln -sf /dev/null root.vmdk", "a.vmx", "outside its folder"),
        ("sed -i 's/>64</>99999999999999999</' a.ovf", "a.ovf", "invalid memory size"),
        ("truncate -s 900 a.ovf", "a.ovf", "not valid XML"),
        ("", "disk.raw", "must be an .ovf or .vmx file"),
    ] {
        let error = load(script, file).expect_err(script).to_string();
        assert!(error.contains(cause), "{script}: {error}");
    }
}
