//! Backup encryption keys, read from a file, the environment or the terminal.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

/// Environment variable that supplies the passphrase in non-interactive use.
pub const VARIABLE: &str = "NOVACRON_BACKUP_PASSPHRASE";

/// A passphrase, or the content of a key file. Never printed.
pub struct BackupKey {
    pub(crate) secret: Vec<u8>,
    /// The exponent of scrypt's cost.
    pub(crate) work: u8,
}

/// Failure to obtain a backup key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error(
        "a passphrase needs at least {PASSPHRASE_CHARS_MIN} characters: a backup holds the key of the whole cluster"
    )]
    Weak,
    #[error(
        "a key file needs at least {KEY_FILE_BYTES_MIN} random characters; generate one with \
         `openssl rand -base64 32`"
    )]
    WeakFile,
    #[error("the two passphrases differ")]
    Mismatch,
    #[error(
        "cannot prompt for a passphrase: stdin is not a terminal; use a key file or set {VARIABLE}"
    )]
    NoTerminal,
    #[error("cannot read {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot read a passphrase: {0}")]
    Terminal(io::Error),
}

/// Whether a key will encrypt or decrypt a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyPurpose {
    /// A new backup: the key must be strong, and is typed twice.
    Encrypt,
    Decrypt,
}

/// age's default scrypt cost: 256 MiB and about a second per guess.
const WORK_PASSPHRASE: u8 = 18;
/// Random keys need no stretching, so key files use a low scrypt cost.
const WORK_FILE: u8 = 10;
const PASSPHRASE_CHARS_MIN: usize = 12;
const KEY_FILE_BYTES_MIN: usize = 32;

impl BackupKey {
    /// Reads the key from `file` if given, else from the environment, else from the terminal.
    ///
    /// # Errors
    /// If the source is unreadable or the key is too short.
    pub fn obtain(file: Option<&Path>, purpose: KeyPurpose) -> Result<Self, KeyError> {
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
            KeyPurpose::Encrypt => Self::from_passphrase(&text),
            KeyPurpose::Decrypt => Ok(Self { secret: text.into_bytes(), work: WORK_PASSPHRASE }),
        }
    }

    pub fn from_passphrase(text: &str) -> Result<Self, KeyError> {
        if text.chars().count() < PASSPHRASE_CHARS_MIN {
            return Err(KeyError::Weak);
        }
        Ok(Self { secret: text.as_bytes().to_vec(), work: WORK_PASSPHRASE })
    }

    /// Uses the content of a key file, without surrounding whitespace.
    ///
    /// # Errors
    /// [`KeyError::WeakFile`] if the key is too short.
    pub fn from_file_content(content: &[u8]) -> Result<Self, KeyError> {
        let secret = content.trim_ascii();
        if secret.len() < KEY_FILE_BYTES_MIN {
            return Err(KeyError::WeakFile);
        }
        Ok(Self { secret: secret.to_vec(), work: WORK_FILE })
    }
}

impl std::fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(..)")
    }
}

fn ask(purpose: KeyPurpose) -> Result<String, KeyError> {
    if !io::stdin().is_terminal() {
        return Err(KeyError::NoTerminal);
    }
    let text = type_in("Backup passphrase: ").map_err(KeyError::Terminal)?;
    if purpose == KeyPurpose::Encrypt {
        let again = type_in("Repeat passphrase: ").map_err(KeyError::Terminal)?;
        if again != text {
            return Err(KeyError::Mismatch);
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
