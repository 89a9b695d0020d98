//! Layered configuration loading.
//!
//! Sources are read in order: a TOML file, the `*.toml` drop-ins in its directory (`agent.d` for
//! `agent.toml`) sorted by name, and the environment. Later sources override individual keys;
//! `NOVACRON_RAFT__TICK_MS=20` sets `tick_ms` in `[raft]`. Unknown keys are errors.

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use toml::{Table, Value};

/// Prefix of environment variables that override configuration keys.
const PREFIX: &str = "NOVACRON_";
/// `NOVACRON_*` environment variables that are not configuration keys.
const OTHER_VARIABLES: [&str; 6] = [
    "NOVACRON_LOG",
    "NOVACRON_LOG_FORMAT",
    "NOVACRON_CONFIG",
    "NOVACRON_PROJECT",
    "NOVACRON_TOKEN",
    "NOVACRON_BACKUP_PASSPHRASE",
];

/// Error loading a configuration, with the path of the offending file.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read {path}: {error}")]
    Unreadable { path: PathBuf, error: std::io::Error },
    #[error("{path}: {detail}")]
    Malformed { path: PathBuf, detail: String },
    #[error("{path} with its overrides: {detail}")]
    Invalid { path: PathBuf, detail: String },
}

/// Loads the configuration at `path`, with `variables` as the environment.
///
/// # Errors
/// If a file is unreadable or not valid TOML, or the merged configuration does not match `T`.
pub fn load<T: DeserializeOwned>(
    path: &Path,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Result<T, ConfigError> {
    let mut table = read(path)?;
    for extra in fragments(path)? {
        merge(&mut table, read(&extra)?);
    }
    for (name, value) in variables {
        if let Some(keys) = keys_of(&name) {
            set(&mut table, &keys, parse_value(&value));
        }
    }
    Value::Table(table).try_into().map_err(|error: toml::de::Error| ConfigError::Invalid {
        path: path.to_owned(),
        detail: error.to_string().trim().to_owned(),
    })
}

fn read(path: &Path) -> Result<Table, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| ConfigError::Unreadable { path: path.to_owned(), error })?;
    text.parse().map_err(|error: toml::de::Error| {
        // The parser's own text quotes the line, which can contain a password.
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        let line = before.filter(|byte| *byte == b'\n').count() + 1;
        let detail = format!("line {line}: {}", error.message().trim());
        ConfigError::Malformed { path: path.to_owned(), detail }
    })
}

/// Returns the drop-in files for the configuration at `path`, sorted by name. The agent and the
/// control plane have separate drop-in directories, because each rejects the other's keys as
/// unknown.
fn fragments(path: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    let dir = path.with_extension("d");
    let entries = match std::fs::read_dir(&dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(ConfigError::Unreadable { path: dir, error }),
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|error| ConfigError::Unreadable { path: dir.clone(), error })?;
        if entry.path().extension().is_some_and(|extension| extension == "toml") {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

fn merge(into: &mut Table, from: Table) {
    for (key, value) in from {
        match (into.get_mut(&key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
            (_, value) => {
                into.insert(key, value);
            }
        }
    }
}

fn keys_of(variable: &str) -> Option<Vec<String>> {
    if OTHER_VARIABLES.contains(&variable) {
        return None;
    }
    let keys = variable.strip_prefix(PREFIX)?.to_ascii_lowercase();
    Some(keys.split("__").map(str::to_owned).collect())
}

/// Parses a TOML value, falling back to a string: `8` is a number and `edge-1` a string.
fn parse_value(text: &str) -> Value {
    let document: Result<Table, _> = format!("value = {text}").parse();
    let parsed = document.ok().and_then(|mut table| table.remove("value"));
    parsed.unwrap_or_else(|| Value::String(text.to_owned()))
}

fn set(table: &mut Table, keys: &[String], value: Value) {
    match keys {
        [] => {}
        [key] => {
            table.insert(key.clone(), value);
        }
        [section, rest @ ..] => {
            let inner = table.entry(section.clone()).or_insert_with(|| Value::Table(Table::new()));
            if let Value::Table(inner) = inner {
                set(inner, rest, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Example {
        name: String,
        raft: Raft,
    }

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Raft {
        tick_ms: u32,
        heartbeat_ticks: u32,
    }

    fn write(dir: &Path, name: &str, text: &str) {
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn example(dir: &Path) -> PathBuf {
        write(dir, "x.toml", "name = 'a'\n[raft]\ntick_ms = 1\nheartbeat_ticks = 1\n");
        dir.join("x.toml")
    }

    #[test]
    fn later_sources_override_single_keys() {
        let dir = tempfile::tempdir().unwrap();
        let path = example(dir.path());
        write(dir.path(), "x.d/20.toml", "name = 'c'");
        write(dir.path(), "x.d/10.toml", "name = 'b'\n[raft]\ntick_ms = 2");
        let variables = [
            ("NOVACRON_RAFT__HEARTBEAT_TICKS".to_owned(), "3".to_owned()),
            ("HOME".into(), "/".into()),
        ];
        let loaded: Example = load(&path, variables).unwrap();
        assert_eq!(loaded.name, "c");
        assert_eq!((loaded.raft.tick_ms, loaded.raft.heartbeat_ticks), (2, 3));
    }

    #[test]
    fn a_backup_can_have_its_passphrase_in_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let passphrase = ("NOVACRON_BACKUP_PASSPHRASE".to_owned(), "a secret".to_owned());
        let loaded: Example = load(&example(dir.path()), [passphrase]).unwrap();
        assert_eq!(loaded.name, "a");
    }

    #[test]
    fn unknown_keys_and_wrong_types_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = example(dir.path());
        for (name, value) in [("NOVACRON_NAMES", "x"), ("NOVACRON_RAFT__TICK_MS", "soon")] {
            let error = load::<Example>(&path, [(name.to_owned(), value.to_owned())]).unwrap_err();
            assert!(error.to_string().contains("x.toml"), "{error}");
        }
        write(dir.path(), "x.toml", "name = ");
        assert!(matches!(load::<Example>(&path, []), Err(ConfigError::Malformed { .. })));
    }
}
