//! The parts of libvirt's XML that describe only virtual hardware, and so may come from another host.

use roxmltree::Node;

use super::{Result, not_in_spec};
use crate::hypervisor::xml::{XmlWriter, elements};

/// The accepted children of each element, or `*` for any. Every device also has [`COMMON`].
const CHILDREN: &[(&str, &str)] = &[
    (
        "domain inactiveDomain",
        "memory maxMemory currentMemory genid vcpus iothreads features cpu clock pm",
    ),
    ("vcpus", "vcpu"),
    ("os", "type firmware boot bootmenu"),
    ("firmware", "feature"),
    ("features hyperv kvm pm", "*"),
    ("smm", "tseg"),
    ("stimer", "direct"),
    ("cpu", "model vendor topology feature cache maxphysaddr numa"),
    ("numa", "cell"),
    ("clock", "timer"),
    ("devices", "controller input video sound memballoon watchdog panic hub iommu memory"),
    ("controller", "model target master driver"),
    ("target", "model node size"),
    ("video", "model"),
    ("model", "acceleration resolution"),
    ("sound", "codec audio"),
    ("memballoon", "stats"),
    ("iommu", "driver"),
    ("disk", "target serial boot readonly wwn geometry"),
    ("driver", "metadata_cache host guest"),
    ("metadata_cache", "max_size"),
    ("interface", "mac model boot rom driver mtu link"),
    ("serial console channel memory", "target"),
    ("rng", "rate"),
    ("domainsnapshot", "state creationTime memory disks cookie"),
    ("disks nbd", "disk"),
    ("cookie", "cpu slirpHelper"),
    ("qemu-migration", "uuid hostname hostuuid feature nbd cpu capabilities allowReboot"),
    ("capabilities", "cap"),
];
const COMMON: &str = "address alias acpi";

/// The accepted attributes. None of them names a file, device, socket or network of the host. `dev` is
/// a disk's name in the guest, or a kind of boot device.
const ATTRIBUTES: &str = "accel2d accel3d action address adjustment arch auto autodeflate aw_bits bar base \
    basis bits bus busNr bytes cache caching_mode capacity chassis chassisNr check clusters \
    controller copy_on_read cores cpus csum cyls detect_zeroes dev device dies discard domain \
    driver dumpCore ecn eim enable enabled eoi error_policy event_idx fallback firmware format \
    freePageReporting frequency function gso heads hotplug hotpluggable id index intremap io iobase \
    ioeventfd iothread iotlb irq level limit machine match memory migratable mode model \
    mrg_rxbuf multifunction name offset order period policy port ports present primary queues ram \
    readonly removable rerror_policy retries rotation_rate rx_queue_size secs secure size slot slots \
    snapshot sockets startport state stateless target templateFormat threads tickpolicy timeout \
    track tray tso4 tso6 tx_queue_size type ufo unit value vectors vendor_id version vgamem \
    vram vram64 x y";

/// Copies `node` with its descendants.
///
/// # Errors
/// If an element or attribute is not listed here, or a value is not [`plain`].
pub(super) fn copy(out: &mut XmlWriter, node: Node<'_, '_>) -> Result<()> {
    let (tag, parent) = (node.tag_name().name(), node.parent_element());
    let is_among = |list: &str, name: &str| list.split_whitespace().any(|it| it == name);
    let parent = parent.map_or("", |it| it.tag_name().name());
    let is_listed = CHILDREN.iter().any(|(parents, children)| {
        is_among(parents, parent) && (*children == "*" || is_among(children, tag))
    });
    if !(is_listed || is_among(COMMON, tag)) || node.tag_name().namespace().is_some() {
        return Err(not_in_spec(node));
    }
    let all = attributes(node, &[])?;
    if elements(node).next().is_none() {
        match text(node)? {
            "" => out.empty(tag, &all),
            text => out.leaf(tag, &all, text),
        }
        return Ok(());
    }
    out.open(tag, &all);
    elements(node).try_for_each(|child| copy(out, child))?;
    out.close(tag);
    Ok(())
}

/// Returns the attributes of `node`, except those that the caller has `replaced`.
pub(super) fn attributes<'a>(
    node: Node<'a, '_>,
    replaced: &[&str],
) -> Result<Vec<(&'static str, &'a str)>> {
    let kept = node.attributes().filter(|it| !replaced.contains(&it.name()));
    kept.map(|attribute| {
        let name = ATTRIBUTES.split_whitespace().find(|it| *it == attribute.name());
        let name = name.filter(|_| attribute.namespace().is_none());
        Ok((name.ok_or_else(|| not_in_spec(node))?, plain(node, attribute.value())?))
    })
    .collect()
}

/// Returns the text of `node`, if it is [`plain`].
pub(super) fn text<'a>(node: Node<'a, '_>) -> Result<&'a str> {
    plain(node, node.text().unwrap_or_default().trim())
}

/// Accepts a value that cannot be a path, or add an option to QEMU's command line.
pub(super) fn plain<'a>(node: Node<'_, '_>, value: &'a str) -> Result<&'a str> {
    // Lists of CPUs have commas, but no letters with which to name an option.
    let is_list = value.bytes().all(|byte| byte.is_ascii_digit() || b",-^".contains(&byte));
    let is_word =
        value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.:+- ".contains(&byte));
    if is_list || is_word { Ok(value) } else { Err(not_in_spec(node)) }
}
