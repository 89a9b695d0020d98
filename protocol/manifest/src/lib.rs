//! Resource manifests: the TOML and YAML files that `novacron apply`, blueprints and Git sources read.
//!
//! Specs are untyped here and validated by the API, so a new kind or field needs no CLI change.

mod vm;

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use novacron_protocol::blueprint::TEMPLATE_SUFFIX;
use novacron_protocol::{Labels, Name};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub use self::vm::{complete_vm_spec, image_fields};

/// A file that cannot be read or parsed. The message names it, and the line if that is known.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ManifestError(String);

/// Desired state of one resource. Serializes as the body of a create or update request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    #[serde(skip_serializing)]
    pub kind: String,
    pub name: Name,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    #[serde(default)]
    pub spec: Map<String, Value>,
    /// The project from which `novacron get` printed the resource.
    #[serde(skip)]
    pub exported_from: Option<Name>,
}

impl Manifest {
    /// Returns the VM spec in the manifest of a VM or instance group, and the same part of `current`.
    pub fn vm_spec<'a>(
        &mut self,
        current: &'a Value,
    ) -> Option<(&mut Map<String, Value>, &'a Value)> {
        if self.kind == "vm" {
            return Some((&mut self.spec, current));
        }
        Some((self.spec.get_mut("template")?.as_object_mut()?, &current["template"]))
    }

    /// Finds the kind and name among `uncreated` whose absence explains the `error` of a dry run.
    pub fn find_lacking<'a>(
        &self,
        error: &str,
        uncreated: &'a [(String, Name)],
    ) -> Option<&'a (String, Name)> {
        let spec = json!(self.spec).to_string();
        let words = || error.split(|c: char| !c.is_alphanumeric() && c != '-');
        uncreated.iter().find(|(kind, name)| {
            let noun = kind.rsplit('-').next().unwrap_or(kind);
            spec.contains(&format!("\"{name}\""))
                && [noun, name.as_str()].iter().all(|wanted| words().any(|word| word == *wanted))
        })
    }

    /// Replaces a blueprint's `templates`, a directory beside its `file`, by the files in it.
    fn include_templates(&mut self, file: &Path) -> Result<(), ManifestError> {
        let is_blueprint = matches!(self.kind.as_str(), "blueprint" | "blueprints");
        let Some(dir) = is_blueprint.then(|| self.spec.remove("templates")).flatten() else {
            return Ok(());
        };
        let is_below = |dir: &&Path| {
            dir.components().all(|it| matches!(it, Component::Normal(_) | Component::CurDir))
        };
        let dir = dir
            .as_str()
            .map(Path::new)
            .filter(is_below)
            .filter(|_| !self.spec.contains_key("files"));
        let Some(dir) = dir else {
            let rule = "`templates` must name a directory in or below that of the file, instead of `files`";
            return Err(ManifestError(format!("cannot parse {}: {rule}", file.display())));
        };
        let files = read_templates(&file.with_file_name(".").join(dir))?;
        self.spec.insert("files".to_owned(), json!(files));
        Ok(())
    }
}

/// The fields that a manifest takes from the output of `novacron get`. The others are read-only.
#[derive(Deserialize)]
struct ExportedResource {
    kind: String,
    name: Name,
    project: Name,
    labels: Labels,
    spec: Map<String, Value>,
}

/// Reads a file of manifests, or of the resources and lists that `novacron get` prints.
fn read_manifests(path: &Path) -> Result<Vec<Manifest>, ManifestError> {
    let is_exported = |it: &Value| it.get("id").is_some() && it.get("project").is_some();
    let documents = read_documents::<Value>(path)?;
    if !documents.iter().any(|it| it.is_array() || is_exported(it)) {
        // Parsing the text again gives errors their line numbers.
        return read_documents(path);
    }
    let items = documents.into_iter().flat_map(|document| match document {
        Value::Array(items) => items,
        single => vec![single],
    });
    let manifests = items.map(|item| {
        if !is_exported(&item) {
            return serde_json::from_value(item);
        }
        let ExportedResource { kind, name, project, labels, spec } = serde_json::from_value(item)?;
        Ok(Manifest { kind, name, labels, spec, exported_from: Some(project) })
    });
    (manifests.collect::<Result<_, serde_json::Error>>())
        .map_err(|error| ManifestError(format!("cannot parse {}: {error}", path.display())))
}

/// Reads the manifests in a file, or in the TOML and YAML files below a directory, in path order.
/// Hidden files and directories are skipped.
///
/// # Errors
/// If a file cannot be read, or is not a manifest.
pub fn load(path: &Path) -> Result<Vec<Manifest>, ManifestError> {
    if !path.is_dir() {
        let mut manifests = read_manifests(path)?;
        manifests.iter_mut().try_for_each(|manifest| manifest.include_templates(path))?;
        return Ok(manifests);
    }
    let mut manifests = Vec::new();
    for entry in visible_entries(path)? {
        if entry.is_dir() || has_extension(&entry, &["toml", "yaml", "yml"]) {
            manifests.extend(load(&entry)?);
        }
    }
    Ok(manifests)
}

/// Reads the templates of a blueprint, by file name: the files in `dir` that end in `.j2`.
///
/// # Errors
/// If there are none, or one cannot be read.
pub fn read_templates(dir: &Path) -> Result<BTreeMap<String, String>, ManifestError> {
    let mut files = BTreeMap::new();
    for path in visible_entries(dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if name.ends_with(TEMPLATE_SUFFIX) {
            files.insert(
                name,
                fs::read_to_string(&path).map_err(|error| unreadable(&path, &error))?,
            );
        }
    }
    if files.is_empty() {
        return Err(ManifestError(format!(
            "{} has no files that end in {TEMPLATE_SUFFIX}",
            dir.display()
        )));
    }
    Ok(files)
}

fn visible_entries(dir: &Path) -> Result<Vec<PathBuf>, ManifestError> {
    let mut entries: Vec<PathBuf> = fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(|error| unreadable(dir, &error))?;
    entries
        .retain(|entry| entry.file_name().is_some_and(|name| name.as_encoded_bytes()[0] != b'.'));
    entries.sort();
    Ok(entries)
}

/// Parses the documents of a YAML text, and skips empty ones.
///
/// # Errors
/// The message has the line and column.
pub fn parse_yaml<T: DeserializeOwned>(text: &str) -> Result<Vec<T>, ManifestError> {
    // Accept only `true` and `false` as booleans. YAML 1.1 rules would also turn string values such
    // as `off` into booleans.
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false };
    serde_saphyr::from_str_multiple_with_options(text, options)
        .map_err(|error| ManifestError(error.to_string()))
}

/// Parses all documents of a `.yaml` or `.yml` file, or any other file as one TOML document.
///
/// # Errors
/// If the file cannot be read, or a document is not a `T`.
pub fn read_documents<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, ManifestError> {
    let text = fs::read_to_string(path).map_err(|error| unreadable(path, &error))?;
    let documents = if has_extension(path, &["yaml", "yml"]) {
        parse_yaml(&text).map_err(|error| error.0)
    } else {
        toml::from_str(&text).map(|document| vec![document]).map_err(|error| {
            let line = error.span().map_or(1, |span| text[..span.start].split('\n').count());
            format!("line {line}: {}", error.message())
        })
    };
    documents.map_err(|cause| ManifestError(format!("cannot parse {}: {cause}", path.display())))
}

fn unreadable(path: &Path, error: &io::Error) -> ManifestError {
    ManifestError(format!("cannot read {}: {error}", path.display()))
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|actual| extensions.iter().any(|extension| actual == *extension))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(entries: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in entries {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir
    }

    #[test]
    fn blueprint_takes_its_templates_only_from_below_its_directory() {
        let load_with = |templates: &str| {
            let manifest = format!("kind: blueprint\nname: shop\nspec: {{templates: {templates}}}");
            let dir = files(&[
                ("a/shop.yaml", &manifest),
                ("a/shop/vm.yaml.j2", "{{ x }}"),
                ("b/x.j2", ""),
            ]);
            load(dir.path()).map(|all| json!(all[0].spec)).map_err(|error| error.to_string())
        };
        assert_eq!(load_with("shop"), Ok(json!({ "files": { "vm.yaml.j2": "{{ x }}" } })));
        assert!(load_with("../b").unwrap_err().contains("in or below"));
        assert!(load_with(".").unwrap_err().contains("has no files that end in .j2"));
    }

    #[test]
    fn toml_and_yaml_describe_the_same_manifest() {
        let dir = files(&[
            ("a.toml", "kind = 'vm'\nname = 'a'\nlabels.app = 'x'\n[spec]\ncpus = 2\nmode = 'off'"),
            ("b.yml", "kind: vm\nname: a\nlabels: {app: x}\nspec:\n  cpus: 2\n  mode: off"),
        ]);
        let manifests = load(dir.path()).unwrap();
        assert_eq!(manifests[0], manifests[1]);
    }

    #[test]
    fn directory_is_read_recursively_without_hidden_or_unrelated_files() {
        let dir = files(&[
            ("z.toml", "kind = 'vm'\nname = 'c'"),
            ("sub/two.yaml", "---\nkind: vm\nname: a\n---\nkind: vm\nname: b\n---\n"),
            (".github/ci.yml", "on: push"),
            ("README.md", "# Fleet"),
        ]);
        let manifests = load(dir.path()).unwrap();
        let names: Vec<&str> = manifests.iter().map(|manifest| manifest.name.as_str()).collect();
        assert_eq!(names, ["a", "b", "c"]);
    }

    #[test]
    fn parse_errors_name_the_file_and_line() {
        for file in [
            ("a.toml", "kind = 'vm'\nmemory = 2GiB"),
            ("b.toml", "kind = 'vm'\ncpus = 2"),
            ("c.toml", "kind = 'vm'\nname = 'A B'"),
            ("d.yaml", "kind: vm\ncpus: 2"),
        ] {
            let error = load(files(&[file]).path()).unwrap_err().to_string();
            assert!(error.contains(file.0) && error.contains("line 2"), "{error}");
        }
    }
}
