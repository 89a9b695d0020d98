//! Applies the source rules in `src/lib.rs` to the whole repository.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use novacron_tidy::{self as tidy, Violation};

/// Crates that must not use I/O, clocks or system randomness.
const PURE: [(&str, &str); 6] = [
    ("novacron-api", "protocol/api/src/"),
    ("novacron-protocol", "protocol/src/"),
    ("novacron-transport-core", "transport/core/src/"),
    ("novacron-agent-core", "agent/core/src/"),
    ("novacron-controlplane-core", "controlplane/core/src/"),
    ("novacron-link", "bench/link/src/"),
];

#[test]
fn pure_cores_reach_no_runtime_clock_or_random_source() {
    for (package, _) in PURE {
        // Run `cargo tree` for one package at a time. For the whole workspace, Cargo would also
        // list optional dependencies that only other packages enable.
        let output = Command::new(env!("CARGO"))
            .args(["tree", "--locked", "--offline", "--edges", "normal,no-proc-macro"])
            .args(["--prefix", "none", "--format", "{p}", "--package", package])
            .current_dir(workspace())
            .output()
            .expect("cargo starts");
        let tree = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(tree.starts_with(package), "the tree of {package} was not read: {tree}");
        let impure = tidy::impure_dependencies(&tree);
        assert!(impure.is_empty(), "{package} reaches {impure:?}");
    }
}

#[test]
fn pure_cores_do_no_io() {
    let pure = |path: &str| PURE.iter().any(|(_, dir)| path.starts_with(dir));
    check_product_sources(
        |path, text| if pure(path) { tidy::impure_source(path, text) } else { vec![] },
    );
}

#[test]
fn only_the_raft_module_names_raft_types() {
    check_sources(tidy::stray_raft);
}

#[test]
fn only_the_libvirt_driver_and_devices_are_unsafe() {
    check_sources(tidy::stray_unsafe);
}

#[test]
fn product_code_has_no_unwrap() {
    check_product_sources(tidy::stray_unwrap);
}

#[test]
fn files_have_module_docs_and_bounded_length() {
    check_sources(tidy::shape);
}

#[test]
fn the_state_machine_imports_only_lower_layers() {
    let layers = "rejection store resources outcome audit command state constraints conditions \
                  apply forecast scheduler controllers conversion";
    let layers = Vec::from_iter(layers.split(' '));
    check_product_sources(|path, text| {
        tidy::upward_imports("controlplane/core/src/", &layers, path, text)
    });
}

#[test]
fn modules_form_no_import_cycle() {
    let found = tidy::cycles::import_cycles(&product_sources());
    assert!(
        found.is_empty(),
        "\n{}",
        Vec::from_iter(found.iter().map(ToString::to_string)).join("\n")
    );
}

#[test]
fn markdown_links_resolve() {
    let pages = files(workspace(), |path| path.ends_with(".md") && !path.starts_with("findings/"));
    assert!(pages.len() > 20, "only {} pages were found", pages.len());
    let read = |path: &Path| {
        let path = workspace().join(path);
        path.exists().then(|| fs::read_to_string(path).unwrap_or_default())
    };
    check(&pages, |path, text| tidy::markdown::broken_links(path, text, read));
}

#[test]
fn no_private_key_is_in_the_tree() {
    check(&files(workspace(), |_| true), tidy::secrets);
}

#[test]
fn chart_and_flux_example_have_the_workspace_version() {
    let version = env!("CARGO_PKG_VERSION");
    for (path, key) in [
        ("packaging/kubernetes/chart/Chart.yaml", "version"),
        ("packaging/kubernetes/chart/Chart.yaml", "appVersion"),
        ("packaging/kubernetes/flux/novacron.yaml", "tag"),
    ] {
        let text = fs::read_to_string(workspace().join(path)).expect("the file can be read");
        let wanted = format!("{key}: {version}");
        assert!(text.lines().any(|line| line.trim() == wanted), "{path} lacks `{wanted}`");
    }
}

#[track_caller]
fn check_sources(rule: impl Fn(&str, &str) -> Vec<Violation>) {
    let sources = files(workspace(), |path| path.ends_with(".rs"));
    assert!(sources.len() > 50, "only {} sources were found", sources.len());
    check(&sources, rule);
}

#[track_caller]
fn check_product_sources(rule: impl Fn(&str, &str) -> Vec<Violation>) {
    check(&product_sources(), rule);
}

/// Returns all Rust sources except the files of `#[cfg(test)]` modules.
fn product_sources() -> Vec<(String, String)> {
    let mut sources = files(workspace(), |path| path.ends_with(".rs"));
    assert!(sources.len() > 50, "only {} sources were found", sources.len());
    let of_tests: BTreeSet<String> =
        sources.iter().flat_map(|(path, text)| tidy::test_modules(path, text)).collect();
    sources.retain(|(path, _)| !of_tests.contains(path));
    sources
}

#[track_caller]
fn check(files: &[(String, String)], rule: impl Fn(&str, &str) -> Vec<Violation>) {
    let found: Vec<String> = files
        .iter()
        .flat_map(|(path, text)| rule(path, text))
        .map(|violation| violation.to_string())
        .collect();
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// Returns the relative path and content of every text file under `root` whose path passes the
/// filter `wanted`.
fn files(root: &Path, wanted: impl Fn(&str) -> bool) -> Vec<(String, String)> {
    const NOT_OURS: [&str; 6] = [".git", "target", "dist", "node_modules", "corpus", "artifacts"];
    let (mut found, mut dirs) = (Vec::new(), vec![root.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("the tree can be listed") {
            let entry = entry.expect("the tree can be listed");
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = entry.path();
            if path.is_dir() {
                if !NOT_OURS.contains(&name.as_str()) {
                    dirs.push(path);
                }
                continue;
            }
            let shown = path
                .strip_prefix(root)
                .expect("path is below the root")
                .to_string_lossy()
                .into_owned();
            if wanted(&shown)
                && let Ok(text) = fs::read_to_string(&path)
            {
                found.push((shown, text));
            }
        }
    }
    found.sort();
    found
}

/// Root of the source tree.
fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/tidy")
}
