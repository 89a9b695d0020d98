//! Resource manifests: the TOML and YAML files read by `apply` and `diff`.
//!
//! Specs are untyped here and validated by the API, so a new kind or field needs no CLI change.

use std::fs;
use std::path::{Path, PathBuf};

use novacron_protocol::{Labels, Name};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::{CliError, CliResult};

/// Desired state of one resource. Serializes as the body of a create or update request.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Manifest {
    #[serde(skip_serializing)]
    pub(crate) kind: String,
    pub(crate) name: Name,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) labels: Labels,
    #[serde(default)]
    pub(crate) spec: Map<String, Value>,
    /// The project from which `novacron get` printed the resource.
    #[serde(skip)]
    pub(crate) exported_from: Option<Name>,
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
fn read_manifests(path: &Path) -> CliResult<Vec<Manifest>> {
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
        .map_err(|error| CliError::new(format!("cannot parse {}: {error}", path.display())))
}

/// Reads the manifests in a file, or in the TOML and YAML files below a directory, in path order.
/// Hidden files and directories are skipped.
pub(crate) fn load(path: &Path) -> CliResult<Vec<Manifest>> {
    if !path.is_dir() {
        return read_manifests(path);
    }
    let mut entries: Vec<PathBuf> = fs::read_dir(path)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(|error| CliError::unreadable(path, &error))?;
    entries.sort();
    let mut manifests = Vec::new();
    for entry in entries {
        let is_hidden = entry.file_name().is_some_and(|name| name.as_encoded_bytes()[0] == b'.');
        if !is_hidden && (entry.is_dir() || has_extension(&entry, &["toml", "yaml", "yml"])) {
            manifests.extend(load(&entry)?);
        }
    }
    Ok(manifests)
}

/// Parses all documents of a `.yaml` or `.yml` file, or any other file as one TOML document.
pub(crate) fn read_documents<T: DeserializeOwned>(path: &Path) -> CliResult<Vec<T>> {
    let text = fs::read_to_string(path).map_err(|error| CliError::unreadable(path, &error))?;
    let documents = if has_extension(path, &["yaml", "yml"]) {
        // Accept only `true` and `false` as booleans. YAML 1.1 rules would also turn string values
        // such as `off` into booleans.
        let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false };
        serde_saphyr::from_str_multiple_with_options(&text, options)
            .map_err(|error| error.to_string())
    } else {
        toml::from_str(&text).map(|document| vec![document]).map_err(|error| {
            let line = error.span().map_or(1, |span| text[..span.start].split('\n').count());
            format!("line {line}: {}", error.message())
        })
    };
    documents.map_err(|cause| CliError::new(format!("cannot parse {}: {cause}", path.display())))
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|actual| extensions.iter().any(|extension| actual == *extension))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::files;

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
