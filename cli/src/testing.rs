//! File and JSON fixtures for unit tests.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

/// Creates a temporary directory from pairs of relative path and content.
pub(crate) fn files(files: &[(&str, &str)]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    dir
}

/// Adds default values for any metadata fields that are missing from the JSON of a test resource.
pub(crate) fn with_meta(mut view: Value) -> Value {
    let defaults = json!({ "name": view["id"], "project": "default", "labels": {}, "etag": 1 });
    for (key, value) in defaults.as_object().unwrap() {
        view.as_object_mut().unwrap().entry(key).or_insert(value.clone());
    }
    view
}
