//! The domain XML settings that survive adoption, or that NovaCron replaces with an equivalent.

use roxmltree::Node;

use crate::hypervisor::xml::elements;

/// Element paths below `domain` or `devices`, each with its accepted attributes.
///
/// `name` accepts any value, `name=a|b` only those listed, and `*` all other attributes and all
/// children. The last part of a path may also list alternatives.
const ACCEPTED: &[(&str, &str)] = &[
    ("name|uuid|title|description|metadata|memory|currentMemory", "*"),
    // The agent decides when a VM runs.
    ("on_poweroff|on_reboot|on_crash|pm", "*"),
    ("resource", "*"),
    ("seclabel", "type=dynamic|none *"),
    ("vcpu", "placement=static current"),
    ("os", "firmware"),
    ("os/type|firmware|loader|nvram|bootmenu", "*"),
    ("os/boot", "dev=hd|cdrom|network"),
    ("features", ""),
    ("features/acpi|apic|pae|gic|vmport|smm", "*"),
    ("features/hyperv", "mode=custom"),
    ("features/hyperv/relaxed|vapic|vpindex|runtime|synic|stimer|tlbflush|ipi", "state"),
    ("features/hyperv/spinlocks", "*"),
    ("cpu", "mode match=exact check migratable=on"),
    ("cpu/model|vendor", "*"),
    ("cpu/topology", "sockets dies=1 clusters=1 cores threads"),
    ("clock", "offset=utc|localtime"),
    ("clock/timer", "name=rtc|pit|hpet|kvmclock|hypervclock *"),
    ("emulator|memballoon|rng|tpm|sound|graphics", "*"),
    ("controller", "type=usb|pci|ide|sata|scsi|fdc|virtio-serial *"),
    ("input", "type=mouse|keyboard|tablet *"),
    ("video", ""),
    ("video/model", "type heads=1 primary ram vram vgamem"),
    ("video/model/acceleration", "accel3d=no"),
    // The q35 chipset always has this watchdog.
    ("watchdog", "model=itco *"),
    // NovaCron provides its own serial console and display.
    ("serial|console", "type=pty tty"),
    ("serial/target", "port=0 *"),
    ("console/target", "type=serial port=0"),
    ("audio", "type=none|spice *"),
    ("redirdev", "type=spicevmc *"),
    ("channel", "type"),
    ("channel/source", "*"),
    ("channel/target", "name=org.qemu.guest_agent.0|com.redhat.spice.0 *"),
    ("disk", "type device"),
    ("disk/driver", "name type cache discard=unmap io=threads"),
    ("disk/source|backingStore|target|serial|boot|readonly", "*"),
    ("disk/iotune", ""),
    ("disk/iotune/total_bytes_sec|total_iops_sec", ""),
    ("interface", "type"),
    ("interface/mac|model|boot", "*"),
    ("interface/source", "network bridge"),
    ("interface/driver", "name"),
    ("interface/link", "state=up"),
    ("interface/rom", "bar enabled"),
    ("interface/virtualport", "type=openvswitch *"),
    ("interface/vlan", "trunk=no"),
    ("interface/vlan/tag", "id"),
];

/// Lists the settings in `node` that a VM would lose. `node` is a child of `domain` or `devices`.
pub(super) fn unlisted(node: Node<'_, '_>) -> Vec<String> {
    unlisted_below("", node)
}

fn unlisted_below(parent: &str, node: Node<'_, '_>) -> Vec<String> {
    let tag = node.tag_name().name();
    if matches!(tag, "address" | "alias") {
        return Vec::new();
    }
    let path = if parent.is_empty() { tag.to_owned() } else { format!("{parent}/{tag}") };
    let is_among = |list: &str, value: &str| list.split('|').any(|it| it == value);
    let Some((_, rules)) = ACCEPTED.iter().find(|(pattern, _)| {
        let (above, tags) = pattern.rsplit_once('/').unwrap_or(("", pattern));
        above == parent && is_among(tags, tag)
    }) else {
        return vec![path];
    };
    let accepts_rest = rules.ends_with('*');
    let mut found = Vec::new();
    for attribute in node.attributes() {
        let (name, value) = (attribute.name(), attribute.value());
        let mut allowed =
            rules.split(' ').map(|rule| rule.split_once('=').unwrap_or((rule, value)));
        let rule = allowed.find(|rule| rule.0 == name);
        if !rule.map_or(accepts_rest, |(_, values)| is_among(values, value)) {
            found.push(format!("{path} {name}={value}"));
        }
    }
    if !accepts_rest {
        found.extend(elements(node).flat_map(|child| unlisted_below(&path, child)));
    }
    found
}
