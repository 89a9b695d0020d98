//! Backup encryption keys, read from a file, the environment or the terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use age::secrecy::{ExposeSecret as _, SecretString};

/// Environment variable that supplies the passphrase in non-interactive use.
pub const VARIABLE: &str = "NOVACRON_BACKUP_PASSPHRASE";

/// The `age` keys that encrypt and decrypt a backup. Secrets are wiped on drop and are never
/// printed.
#[derive(derive_more::Debug)]
#[debug("BackupKey(..)")]
pub struct BackupKey {
    pub(crate) recipients: Vec<Recipient>,
    /// Keys that can decrypt a backup. Empty if the key file contains only public keys.
    pub(crate) identities: Vec<Box<dyn age::Identity + Send + Sync>>,
}

type Recipient = Box<dyn age::Recipient + Send>;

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
    #[error("key file {} is not text; generate one with `age-keygen -o FILE`", .0.display())]
    NotText(PathBuf),
    #[error("invalid key file: {0}")]
    Invalid(String),
    #[error("cannot decrypt with a public key; use the identity file created by `age-keygen`")]
    PublicKeyOnly,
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
    /// The key will encrypt a new backup. If the key is a passphrase, it must have the minimum
    /// length, and an interactive user must type it twice.
    Encrypt,
    Decrypt,
}

/// Log2 of the scrypt cost for passphrases. This is age's default, which takes 256 MiB and about a
/// second per guess.
const WORK_PASSPHRASE: u8 = 18;
/// Log2 of the scrypt cost for secrets read from a key file. The cost can be low, because a random
/// secret is too hard to guess anyway.
const WORK_FILE: u8 = 10;
/// Log2 of the highest scrypt cost accepted when decrypting (1 GiB of memory). The backup's header
/// sets the cost, so a hostile file could otherwise exhaust memory.
const WORK_MAX: u8 = 20;
const PASSPHRASE_CHARS_MIN: usize = 12;
const KEY_FILE_BYTES_MIN: usize = 32;

impl BackupKey {
    /// Reads the backup encryption key from `file`. Without a file, uses the passphrase in
    /// `NOVACRON_BACKUP_PASSPHRASE`, or else prompts for one.
    ///
    /// # Errors
    /// If the key is unreadable, invalid or too short, or if decryption is requested with only a
    /// public key.
    pub fn obtain(file: Option<&Path>, purpose: KeyPurpose) -> Result<Self, KeyError> {
        if let Some(path) = file {
            let content = std::fs::read_to_string(path).map_err(|source| match source.kind() {
                io::ErrorKind::InvalidData => KeyError::NotText(path.to_owned()),
                _ => KeyError::File { path: path.to_owned(), source },
            })?;
            let key = Self::from_file_content(SecretString::from(content).expose_secret())?;
            if purpose == KeyPurpose::Decrypt && key.identities.is_empty() {
                return Err(KeyError::PublicKeyOnly);
            }
            return Ok(key);
        }
        let text = std::env::var(VARIABLE).map(SecretString::from).or_else(|_| prompt(purpose))?;
        match purpose {
            KeyPurpose::Encrypt => Self::from_passphrase(text.expose_secret()),
            KeyPurpose::Decrypt => Ok(Self::scrypt(text.expose_secret(), WORK_PASSPHRASE)),
        }
    }

    /// Derives the key from a passphrase.
    ///
    /// # Errors
    /// [`KeyError::Weak`] if the passphrase is too short.
    pub fn from_passphrase(text: &str) -> Result<Self, KeyError> {
        if text.chars().count() < PASSPHRASE_CHARS_MIN {
            return Err(KeyError::Weak);
        }
        Ok(Self::scrypt(text, WORK_PASSPHRASE))
    }

    /// Parses a key file, which contains one of:
    ///
    /// - age public keys (`age1...`), one per line. They can only encrypt, so a member that takes
    ///   scheduled backups needs no secret.
    /// - An age identity, as written by `age-keygen`.
    /// - A random secret, used as a passphrase without surrounding whitespace.
    ///
    /// # Errors
    /// [`KeyError::Invalid`] for a malformed or unsupported key, [`KeyError::WeakFile`] for a short
    /// secret.
    pub fn from_file_content(content: &str) -> Result<Self, KeyError> {
        let content = content.trim_ascii();
        if content.contains("AGE-SECRET-KEY-") {
            let file = age::IdentityFile::from_buffer(content.as_bytes()).map_err(invalid)?;
            let recipients = file.to_recipients().map_err(invalid)?;
            return Ok(Self { recipients, identities: file.into_identities().map_err(invalid)? });
        }
        // Detect any text that resembles a public key, even a malformed or unsupported one.
        // Otherwise the code below would use that text as a passphrase, although it is not secret.
        let is_public = |word: &str| ["age1", "ssh-"].iter().any(|start| word.starts_with(start));
        if content.split_whitespace().any(is_public) {
            let lines = content.lines().map(str::trim);
            let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
            let recipients: Vec<_> = keys.map(parse_recipient).collect::<Result<_, _>>()?;
            if recipients.is_empty() {
                return Err(invalid("all public keys in the file are commented out"));
            }
            return Ok(Self { recipients, identities: Vec::new() });
        }
        if content.len() < KEY_FILE_BYTES_MIN {
            return Err(KeyError::WeakFile);
        }
        Ok(Self::scrypt(content, WORK_FILE))
    }

    /// Returns the content of a new age identity file, and its public key.
    #[expect(deprecated, reason = "the `age` programs of most distributions know only X25519")]
    pub fn generate() -> (String, String) {
        let identity = age::x25519::Identity::generate();
        let public = identity.to_public().to_string();
        (format!("# public key: {public}\n{}\n", identity.to_string().expose_secret()), public)
    }

    /// Whether `text` is exactly one age public key.
    pub fn is_public(text: &str) -> bool {
        // Bech32 allows capitals, but a key file with those counts as a passphrase.
        text.starts_with("age1") && parse_recipient(text).is_ok()
    }

    /// Encrypts a short secret as a plain age file.
    ///
    /// # Errors
    /// If the key's recipients cannot be combined.
    pub fn wrap(&self, secret: &str) -> io::Result<Vec<u8>> {
        let recipients = self.recipients.iter().map(|it| it.as_ref() as &dyn age::Recipient);
        let encryptor = age::Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        let mut writer = encryptor.wrap_output(Vec::new())?;
        writer.write_all(secret.as_bytes())?;
        writer.finish()
    }

    /// Reverses [`Self::wrap`]. `None` if `wrapped` is damaged or is for another key.
    pub fn open_wrapped(&self, wrapped: &[u8]) -> Option<String> {
        let identities = self.identities.iter().map(|it| it.as_ref() as &dyn age::Identity);
        io::read_to_string(age::Decryptor::new(wrapped).ok()?.decrypt(identities).ok()?).ok()
    }

    /// Creates a symmetric key that encrypts with an scrypt cost of `2^work`.
    pub(crate) fn scrypt(secret: &str, work: u8) -> Self {
        let mut recipient = age::scrypt::Recipient::new(secret.into());
        recipient.set_work_factor(work);
        let mut identity = age::scrypt::Identity::new(secret.into());
        // Set a fixed limit on the scrypt cost accepted during decryption. By default, the `age`
        // library derives the limit from the measured CPU speed. A busy machine could then reject a
        // valid backup.
        identity.set_max_work_factor(WORK_MAX);
        Self { recipients: vec![Box::new(recipient)], identities: vec![Box::new(identity)] }
    }
}

#[expect(deprecated, reason = "X25519 is the key type that `age-keygen` creates by default")]
fn parse_recipient(line: &str) -> Result<Recipient, KeyError> {
    match (line.parse::<age::x25519::Recipient>(), line.parse::<age::pq::Recipient>()) {
        (Ok(recipient), _) => Ok(Box::new(recipient)),
        (_, Ok(recipient)) => Ok(Box::new(recipient)),
        _ => Err(invalid("expected one age public key (age1...) per line")),
    }
}

fn invalid(cause: impl std::fmt::Display) -> KeyError {
    KeyError::Invalid(cause.to_string())
}

/// Reads the passphrase from the terminal, twice for a new backup.
fn prompt(purpose: KeyPurpose) -> Result<SecretString, KeyError> {
    if !io::stdin().is_terminal() {
        return Err(KeyError::NoTerminal);
    }
    let read = |prompt| {
        rpassword::prompt_password(prompt).map(SecretString::from).map_err(KeyError::Terminal)
    };
    let text = read("Backup passphrase: ")?;
    if purpose == KeyPurpose::Encrypt
        && read("Repeat passphrase: ")?.expose_secret() != text.expose_secret()
    {
        return Err(KeyError::Mismatch);
    }
    Ok(text)
}
