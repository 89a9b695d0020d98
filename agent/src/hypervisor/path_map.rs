//! Rewrites file paths in domain XML, for a host whose directories may differ from the author's.

use crate::hypervisor::xml::escape;

/// Matches one host's `(name, path)` entries with another's by name. Returns
/// `(source path, destination path)` pairs.
pub(crate) fn pair(
    ours: &[(String, String)],
    theirs: &[(String, String)],
) -> Vec<(String, String)> {
    let path = |wanted: &str| theirs.iter().find(|(name, _)| name == wanted).map(|(_, path)| path);
    ours.iter().filter_map(|(name, here)| Some((here.clone(), path(name)?.clone()))).collect()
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
