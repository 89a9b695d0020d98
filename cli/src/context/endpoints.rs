//! Adds endpoints to a context file, preserving its other content and comments.

use std::fs;
use std::path::Path;

use novacron_client::Endpoint;
use serde::Deserialize;
use toml::Spanned;

use super::{edit, unreadable, unwritable};
use crate::error::{CliError, CliResult};

/// The context file's `endpoints` array with its byte range, so that the array can be replaced
/// without touching the rest of the file.
#[derive(Deserialize)]
struct EndpointList {
    endpoints: Spanned<Vec<String>>,
}

/// Appends to the context file any `endpoints` that it does not list yet, keeping the existing
/// order. Returns the added endpoints.
pub(crate) fn add(path: &Path, endpoints: &[Endpoint]) -> CliResult<Vec<Endpoint>> {
    let _lock = edit::lock(path)?;
    let text = fs::read_to_string(path).map_err(|error| unreadable(path, &error))?;
    let (changed, added) = added_to(&text, endpoints)
        .map_err(|why| CliError::new(format!("{} is not a context file: {why}", path.display())))?;
    if !added.is_empty() {
        edit::replace(path, &changed).map_err(|error| unwritable(path, &error))?;
    }
    Ok(added)
}

/// Adds missing `endpoints` to the context file's `text`. Returns the updated text and the added
/// endpoints.
fn added_to(text: &str, endpoints: &[Endpoint]) -> Result<(String, Vec<Endpoint>), String> {
    let listed: EndpointList = toml::from_str(text).map_err(|error| error.message().to_owned())?;
    let known: Result<Vec<Endpoint>, String> =
        listed.endpoints.get_ref().iter().map(|text| text.parse()).collect();
    let mut all = known?;
    let is_new = |endpoint: &&Endpoint| !all.contains(endpoint);
    let added: Vec<Endpoint> = endpoints.iter().filter(is_new).cloned().collect();
    all.extend(added.iter().cloned());
    let lines: String = all.iter().map(|endpoint| format!("    \"{endpoint}\",\n")).collect();
    let mut changed = text.to_owned();
    changed.replace_range(listed.endpoints.span(), &format!("[\n{lines}]"));
    Ok((changed, added))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const TEXT: &str = "# of the lab\nendpoints = [\"https://m1.example:7411\"] # mine\n\
                        token = \"secret\"\nca_pem = \"\"\"\nPEM\n\"\"\"\nnewer = 1\n";

    fn endpoints(urls: &[&str]) -> Vec<Endpoint> {
        urls.iter().map(|url| url.parse().unwrap()).collect()
    }

    #[test]
    fn missing_endpoints_are_appended_and_comments_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.toml");
        fs::write(&path, TEXT).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let all = endpoints(&["https://10.0.0.2:7411", "https://m1.example:7411"]);
        assert_eq!(add(&path, &all).unwrap(), all[..1]);
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(
            text,
            TEXT.replace(
                "[\"https://m1.example:7411\"]",
                "[\n    \"https://m1.example:7411\",\n    \"https://10.0.0.2:7411\",\n]"
            )
        );
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(add(&path, &all).unwrap(), []);
        assert_eq!(fs::read_to_string(&path).unwrap(), text, "the file is unchanged");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "only the file and its lock");
    }

    #[test]
    fn invalid_file_is_not_modified() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.toml");
        for text in ["endpoints = 1", "token = \"t\"", "endpoints = [\"http://a:1\"]", "?"] {
            fs::write(&path, text).unwrap();
            let failure = add(&path, &endpoints(&["https://10.0.0.2:7411"])).unwrap_err();
            assert!(failure.to_string().contains("is not a context file"), "{failure}");
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }
}
