//! Finds import cycles between modules.
//!
//! A module stands for its whole folder, and cycles are looked for among the modules with the same
//! parent. A module and its own submodules may import each other.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;

use crate::{Violation, code_of, without_tests};

/// A crate's directory, followed by the segments of a path in that crate.
type ItemPath<'a> = Vec<&'a str>;

/// Lists the imports that are part of a cycle. `files` holds the path and text of Rust sources.
pub fn import_cycles(files: &[(String, String)]) -> Vec<Violation> {
    let code = Vec::from_iter(files.iter().map(|(_, text)| code_of(without_tests(text))));
    let sources = files.iter().zip(&code);
    let modules: BTreeMap<ItemPath<'_>, (&str, Vec<ItemPath<'_>>)> = sources
        .filter_map(|((path, _), code)| {
            let module = module_of(path)?;
            Some((module.clone(), (path.as_str(), imports(&module, code))))
        })
        .collect();
    let mut edges = BTreeMap::new();
    for (module, (file, imports)) in &modules {
        for import in imports {
            let import = resolve(&modules, import.clone());
            let common = module.iter().zip(&import).take_while(|(own, other)| own == other).count();
            if let (Some(from), Some(to)) = (module.get(..=common), import.get(..=common))
                && modules.contains_key(to)
            {
                edges.entry((from.to_vec(), to.to_vec())).or_insert(*file);
            }
        }
    }
    let reaches = |start: &ItemPath<'_>, goal: &ItemPath<'_>| {
        let (mut seen, mut pending) = (BTreeSet::new(), vec![start]);
        while let Some(module) = pending.pop() {
            let next = edges.keys().filter(|(from, to)| from == module && seen.insert(to));
            pending.extend(next.map(|(_, to)| to));
        }
        seen.contains(goal)
    };
    let violation = |((from, to), file): (&(ItemPath<'_>, ItemPath<'_>), &&str)| {
        let rule =
            format!("`{}` imports `{}`, in a cycle", from[1..].join("::"), to[1..].join("::"));
        Violation { path: (*file).to_owned(), line: 0, rule }
    };
    edges.iter().filter(|((from, to), _)| reaches(to, from)).map(violation).collect()
}

fn module_of(path: &str) -> Option<ItemPath<'_>> {
    let (directory, inner) = path.strip_suffix(".rs")?.rsplit_once("/src/")?;
    match inner {
        "lib" => Some(vec![directory]),
        _ => Some([directory].into_iter().chain(inner.split('/')).collect()),
    }
}

/// Follows re-exports, so that they cannot hide a dependency.
fn resolve<'a>(
    modules: &BTreeMap<ItemPath<'a>, (&str, Vec<ItemPath<'a>>)>,
    mut path: ItemPath<'a>,
) -> ItemPath<'a> {
    // Re-exports nest no deeper than folders do.
    for _ in 0..8 {
        let Some((name, parent)) = path.split_last() else { break };
        let imports = modules.get(parent).filter(|_| !modules.contains_key(&path));
        let is_source =
            |import: &&ItemPath<'a>| import.last() == Some(name) && import.starts_with(parent);
        match imports.and_then(|(_, imports)| imports.iter().find(is_source)) {
            Some(source) => path = source.clone(),
            None => break,
        }
    }
    path
}

/// Lists the paths that `code` names in its own crate. The paths of other crates come out as
/// submodules that do not exist.
fn imports<'a>(module: &[&'a str], code: &'a str) -> Vec<ItemPath<'a>> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let pieces = code.split_inclusive(|c| !is_word(c));
    let split = |piece: &'a str| {
        <[_; 2]>::from(piece.split_at(piece.trim_end_matches(|c| !is_word(c)).len()))
    };
    let mut tokens = pieces.flat_map(split).filter(|token| !token.trim().is_empty()).peekable();
    let mut paths = Vec::new();
    while let Some(token) = tokens.peek().copied() {
        match token {
            "use" => _ = tokens.next(),
            "crate" | "super" => {}
            _ => {
                tokens.next();
                continue;
            }
        }
        parse_tree(&mut tokens, module.to_vec(), &mut paths);
    }
    paths
}

/// Reads a path, which may end in a list in braces, and adds each of its leaves to `paths`.
fn parse_tree<'a>(
    tokens: &mut Peekable<impl Iterator<Item = &'a str>>,
    mut path: ItemPath<'a>,
    paths: &mut Vec<ItemPath<'a>>,
) {
    while let Some(token) = tokens.next_if(|token| !matches!(*token, "," | "}" | ";")) {
        match token {
            "{" => loop {
                parse_tree(tokens, path.clone(), paths);
                if tokens.find(|token| matches!(*token, "," | "}")) != Some(",") {
                    return;
                }
            },
            "crate" => path.truncate(1),
            "super" => _ = path.pop(),
            "self" => {}
            segment => path.push(segment),
        }
        if tokens.next_if_eq(&":").and_then(|_| tokens.next_if_eq(&":")).is_none() {
            break;
        }
    }
    paths.push(path);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files_in_cycles(files: &[(&str, &str)]) -> Vec<String> {
        let files =
            files.iter().map(|(name, text)| (format!("x/src/{name}.rs"), (*text).to_owned()));
        import_cycles(&Vec::from_iter(files)).into_iter().map(|found| found.path).collect()
    }

    #[test]
    fn cycle_through_a_folder_and_a_reexport_is_found() {
        let mut files = [
            ("lib", "pub use a::A;"),
            ("a", "use crate::{b::{self, inner::B}, c};"),
            ("b", "mod inner; use self::inner::B;"),
            ("b/inner", "fn f() -> crate::A {}"),
            ("c", ""),
        ];
        assert_eq!(files_in_cycles(&files), ["x/src/a.rs", "x/src/b/inner.rs"]);
        files[3].1 = "use super::Parent; // crate::A";
        assert!(files_in_cycles(&files).is_empty());
    }

    #[test]
    fn cycle_inside_a_folder_is_found() {
        let files = [("a", ""), ("a/b", "use super::c::C;"), ("a/c", "use crate::a::b::B;")];
        assert_eq!(files_in_cycles(&files).len(), 2);
    }
}
