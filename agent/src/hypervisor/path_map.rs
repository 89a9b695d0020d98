//! Rewrites file paths in domain XML for the migration destination, whose directories may differ
//! from the source's.

use std::path::Path;

use novacron_protocol::Name;
use roxmltree::Document;

use crate::hypervisor::domain::{DiskKind, DomainDisk};
use crate::hypervisor::xml::{element, escape};

/// Matches the migration source's `(name, path)` entries with the destination's by name. Returns
/// `(source path, destination path)` pairs.
pub(crate) fn pair(
    ours: &[(String, String)],
    theirs: &[(String, String)],
) -> Vec<(String, String)> {
    let path = |wanted: &str| theirs.iter().find(|(name, _)| name == wanted).map(|(_, path)| path);
    ours.iter().filter_map(|(name, here)| Some((here.clone(), path(name)?.clone()))).collect()
}

/// Lists the path of each writable disk, for a migration in which disks can change pools.
pub(crate) fn disk_entries(disks: &[DomainDisk]) -> Vec<(String, String)> {
    let entry = |disk: &DomainDisk| {
        let name = disk.name.as_ref().map_or("", Name::as_str);
        Some((format!("disk/{name}"), disk.location.file()?.to_string_lossy().into_owned()))
    };
    disks.iter().filter(|disk| disk.kind == DiskKind::Writable).filter_map(entry).collect()
}

/// Returns the destination's path for the source's `path`, if `paths` covers it.
pub(crate) fn translate_path(path: &str, paths: &[(String, String)]) -> Option<String> {
    let matches = paths.iter().filter_map(|(from, to)| Some((to, path.strip_prefix(from)?)));
    let matches = matches.filter(|(_, rest)| rest.is_empty() || rest.starts_with('/'));
    matches.min_by_key(|(_, rest)| rest.len()).map(|(to, rest)| format!("{to}{rest}"))
}

/// Replaces each source path prefix in `xml` with its destination prefix.
pub(crate) fn translate(xml: &str, paths: &[(String, String)]) -> String {
    let mut paths: Vec<_> = paths.iter().map(|(from, to)| (escape(from), escape(to))).collect();
    // Match the longest prefix first.
    paths.sort_by_key(|(from, _)| std::cmp::Reverse(from.len()));
    let mut out = String::with_capacity(xml.len());
    let mut rest = xml;
    // Look for paths only at the start of an attribute value (after a quote) or of an element's
    // text (after `>`).
    while let Some(at) = rest.find(['\'', '"', '>']) {
        let (head, tail) = rest.split_at(at + 1);
        out.push_str(head);
        rest = tail;
        let mapping = paths.iter().find_map(|(from, to)| {
            let left = tail.strip_prefix(from.as_str())?;
            left.starts_with(['/', '\'', '"', '<']).then_some((left, to))
        });
        if let Some((left, to)) = mapping {
            out.push_str(to);
            rest = left;
        }
    }
    out.push_str(rest);
    out
}

/// Describes the adopted `disks` in `xml` as the destination stores them: in qcow2 format and
/// without backing files.
pub(crate) fn flatten_linked(xml: &str, disks: &[DomainDisk]) -> Result<String, roxmltree::Error> {
    let document = Document::parse(xml)?;
    let mut out = xml.to_owned();
    // Edit from the end, so that earlier positions stay valid.
    for part in document.descendants().rev() {
        let source = part.parent().and_then(|disk| element(disk, "source"));
        let file = source.and_then(|it| it.attribute("file")).map(Path::new);
        if !disks.iter().any(|disk| disk.is_linked && disk.location.file() == file) {
            continue;
        }
        let text = match part.tag_name().name() {
            "backingStore" => String::new(),
            "driver" => xml[part.range()].replace("type='raw'", "type='qcow2'"),
            _ => continue,
        };
        out.replace_range(part.range(), &text);
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect()
    }

    #[test]
    fn only_known_path_prefixes_are_rewritten() {
        let paths = paths(&[("/a", "/x & y"), ("/a/vms/1", "/b/1"), ("/b", "/never")]);
        let xml = "<kernel>/a/k</kernel><source file='/a/vms/1/disk'/><log file='/a/vms/10/c'/>\
                   <cmdline>root=/a/k /a</cmdline><source file='/ab'/><dir>/a</dir>";
        let expected = "<kernel>/x &amp; y/k</kernel><source file='/b/1/disk'/>\
                        <log file='/x &amp; y/vms/10/c'/><cmdline>root=/a/k /a</cmdline>\
                        <source file='/ab'/><dir>/x &amp; y</dir>";
        assert_eq!(translate(xml, &paths), expected);
    }

    #[test]
    fn paths_are_paired_by_name() {
        let ours = paths(&[("vm", "/a"), ("images", "/i"), ("pool/fast", "/p")]);
        let theirs = paths(&[("images", "/j"), ("vm", "/b")]);
        assert_eq!(pair(&ours, &theirs), paths(&[("/a", "/b"), ("/i", "/j")]));
    }
}
