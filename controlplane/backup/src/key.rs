//! What a backup is encrypted with, and where it comes from: a file, the environment, or a person.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

/// The variable that holds the passphrase where nobody can type one.
pub const VARIABLE: &str = "NOVACRON_BACKUP_PASSPHRASE";

/// A passphrase, or the content of a key file. Never printed.
pub struct Key {
    pub(crate) secret: Vec<u8>,
    /// The exponent of scrypt's cost.
    pub(crate) work: u8,
}

/// Why there is no key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error(
        "a passphrase needs at least {PASSPHRASE_CHARS_MIN} characters: a backup holds the key of the whole cluster"
    )]
    Weak,
    #[error(
        "a key file holds at least {KEY_FILE_BYTES_MIN} characters of pure chance, as from `openssl rand -base64 32`"
    )]
    WeakFile,
    #[error("the two passphrases differ")]
    Differ,
    #[error("nobody is here to type a passphrase; name a key file, or set {VARIABLE}")]
    Nobody,
    #[error("cannot read {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot read a passphrase: {0}")]
    Terminal(io::Error),
}

/// What a key is wanted for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A new backup: the key must be strong, and is typed twice.
    Make,
    Open,
}

/// 256 MiB and about a second for each guess: what age itself takes.
const WORK_PASSPHRASE: u8 = 18;
/// Nobody guesses a random key; stretching it would only cost the member that uses it.
const WORK_FILE: u8 = 10;
const PASSPHRASE_CHARS_MIN: usize = 12;
const KEY_FILE_BYTES_MIN: usize = 32;

impl Key {
    /// From `file` if there is one, else from the environment, else from whoever sits there.
    pub fn obtain(file: Option<&Path>, purpose: Purpose) -> Result<Self, KeyError> {
        if let Some(path) = file {
            let content = std::fs::read(path)
                .map_err(|source| KeyError::File { path: path.to_owned(), source })?;
            return Self::from_file_content(&content);
        }
        let text = match std::env::var(VARIABLE) {
            Ok(text) => text,
            Err(_) => ask(purpose)?,
        };
        match purpose {
            Purpose::Make => Self::from_passphrase(&text),
            Purpose::Open => Ok(Self { secret: text.into_bytes(), work: WORK_PASSPHRASE }),
        }
    }

    pub fn from_passphrase(text: &str) -> Result<Self, KeyError> {
        if text.chars().count() < PASSPHRASE_CHARS_MIN {
            return Err(KeyError::Weak);
        }
        Ok(Self { secret: text.as_bytes().to_vec(), work: WORK_PASSPHRASE })
    }

    /// The line end that editors and `openssl` add is not part of a key.
    pub fn from_file_content(content: &[u8]) -> Result<Self, KeyError> {
        let secret = content.trim_ascii();
        if secret.len() < KEY_FILE_BYTES_MIN {
            return Err(KeyError::WeakFile);
        }
        Ok(Self { secret: secret.to_vec(), work: WORK_FILE })
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(..)")
    }
}

fn ask(purpose: Purpose) -> Result<String, KeyError> {
    if !io::stdin().is_terminal() {
        return Err(KeyError::Nobody);
    }
    let text = type_in("Passphrase of the backup: ").map_err(KeyError::Terminal)?;
    if purpose == Purpose::Make {
        let again = type_in("The same again: ").map_err(KeyError::Terminal)?;
        if again != text {
            return Err(KeyError::Differ);
        }
    }
    Ok(text)
}

/// Reads a line that the terminal does not show.
fn type_in(prompt: &str) -> io::Result<String> {
    let stdin = io::stdin();
    let shown = tcgetattr(&stdin)?;
    let mut hidden = shown.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    io::stderr().write_all(prompt.as_bytes())?;
    tcsetattr(&stdin, OptionalActions::Flush, &hidden)?;
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    tcsetattr(&stdin, OptionalActions::Now, &shown)?;
    io::stderr().write_all(b"\n")?;
    read?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
