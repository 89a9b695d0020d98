//! Named cloud images for `novacron image pull`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::{ImportResult, invalid};
use crate::workspace::read_text;

/// Where to download an image and how to verify it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CatalogueEntry {
    pub url: String,
    /// A digest such as `sha256:HEX`, or the URL of a checksum list.
    pub checksum: String,
}

type Catalogue = BTreeMap<String, CatalogueEntry>;

/// Returns the built-in images and those in `files`, by name. Later entries replace earlier ones.
///
/// # Errors
/// If a file is unreadable or is not a catalogue.
pub fn load(files: &[PathBuf]) -> ImportResult<Catalogue> {
    let mut entries: Catalogue =
        toml::from_str(include_str!("catalogue.toml")).expect("the built-in catalogue is valid");
    for path in files {
        let more: Catalogue = toml::from_str(&read_text(path)?)
            .map_err(|error| invalid(path, format!("is not an image catalogue: {error}")))?;
        entries.extend(more);
    }
    Ok(entries)
}
