//! Named contexts in the user's configuration directory.
//!
//! The context `default` is `config.toml`, any other is `contexts/NAME.toml`, and the file
//! `current-context` holds the name of the one in use.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use novacron_atomic_file::Fsync;
use novacron_protocol::Name;

use super::{Context, default_path, unwritable};
use crate::error::{CliError, CliResult};

/// The directory that holds the user's contexts.
#[derive(Debug)]
pub(crate) struct NamedContexts {
    default_file: PathBuf,
}

impl NamedContexts {
    pub(crate) fn locate() -> CliResult<Self> {
        default_path().map(|default_file| Self { default_file }).ok_or_else(|| {
            CliError::new("cannot locate the context file: HOME is not set")
                .hint("name it with --config or NOVACRON_CONFIG")
        })
    }

    /// Returns the path of a context's file, which may not exist.
    pub(crate) fn path(&self, name: &Name) -> PathBuf {
        if *name == default_name() {
            self.default_file.clone()
        } else {
            self.folder().join(format!("{name}.toml"))
        }
    }

    /// Returns the path of an existing context's file.
    pub(crate) fn find(&self, name: &Name) -> CliResult<PathBuf> {
        Some(self.path(name)).filter(|path| path.exists()).ok_or_else(|| {
            CliError::new(format!("context `{name}` not found"))
                .hint("list them with `novacron context list`")
        })
    }

    pub(crate) fn names(&self) -> CliResult<Vec<Name>> {
        let entries = match fs::read_dir(self.folder()) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            result => Some(result.map_err(|error| CliError::unreadable(&self.folder(), &error))?),
        };
        let files = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
        let mut names: Vec<Name> =
            files.filter_map(|file| file.to_str()?.strip_suffix(".toml")?.parse().ok()).collect();
        names.extend(self.default_file.exists().then(default_name));
        names.sort();
        Ok(names)
    }

    /// Returns the name of the context in use. If that context was deleted, it stays selected, so
    /// that commands fail instead of acting on another cluster.
    pub(crate) fn current(&self) -> CliResult<Name> {
        let path = self.selection_file();
        match fs::read_to_string(&path) {
            Ok(text) => text.trim().parse().map_err(|_| {
                CliError::new(format!("{} does not name a context", path.display()))
                    .hint("select one with `novacron context use`")
            }),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(default_name()),
            Err(error) => Err(CliError::unreadable(&path, &error)),
        }
    }

    pub(crate) fn select(&self, name: &Name) -> CliResult {
        self.find(name)?;
        let path = self.selection_file();
        novacron_atomic_file::replace(&path, format!("{name}\n").as_bytes(), Fsync::Yes)
            .map_err(|error| unwritable(&path, &error))
    }

    /// Validates `text` and saves it as a new context. The first context is also selected.
    pub(crate) fn create(&self, name: &Name, text: &str) -> CliResult {
        let (path, existing) = (self.path(name), self.names()?);
        if existing.contains(name) {
            return Err(CliError::new(format!("context `{name}` already exists")));
        }
        Context::parse(&path, text, &[])?;
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(self.folder())
            .and_then(|()| novacron_atomic_file::replace(&path, text.as_bytes(), Fsync::Yes))
            .map_err(|error| unwritable(&path, &error))?;
        if existing.is_empty() { self.select(name) } else { Ok(()) }
    }

    fn folder(&self) -> PathBuf {
        self.default_file.with_file_name("contexts")
    }

    fn selection_file(&self) -> PathBuf {
        self.default_file.with_file_name("current-context")
    }
}

fn default_name() -> Name {
    "default".parse().expect("`default` is a valid name")
}
