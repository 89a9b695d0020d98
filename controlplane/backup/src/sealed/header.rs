//! The lines of text that a sealed file begins with: its own key, wrapped with the user's.

use std::io::Read;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;

use super::{TAG_BYTES, derive, random};
use crate::{BackupError, BackupKey};

/// What encrypts one file, drawn for it alone.
pub(super) struct FileKey(pub(super) [u8; KEY_BYTES]);

const KEY_BYTES: usize = 16;
const SALT_BYTES: usize = 16;
const FIRST_LINE: &str = "age-encryption.org/v1";
const STANZA: &str = "-> scrypt ";
const END: &str = "---";
/// What scrypt's salt begins with, so that the key is of no use elsewhere.
const SALT_LABEL: &[u8] = b"age-encryption.org/v1/scrypt";
/// Longest header that is read: ours have 170 bytes.
const HEADER_BYTES_MAX: usize = 512;
/// The costliest key that is tried: 1 GiB. A file could ask for any amount of memory.
const WORK_MAX: u8 = 20;

impl FileKey {
    pub(super) fn generate() -> Self {
        Self(random())
    }

    fn mac_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &derive(self, &[], b"header"))
    }
}

pub(super) fn write(file_key: &FileKey, key: &BackupKey) -> Vec<u8> {
    let salt: [u8; SALT_BYTES] = random();
    let mut wrapped = file_key.0.to_vec();
    wrapping(key, &salt, key.work)
        .seal_in_place_append_tag(nonce(), Aad::empty(), &mut wrapped)
        .expect("a key is far below the cipher's bound");
    let (salt, wrapped) = (STANDARD_NO_PAD.encode(salt), STANDARD_NO_PAD.encode(wrapped));
    let mut text = format!("{FIRST_LINE}\n{STANZA}{salt} {}\n{wrapped}\n{END}", key.work);
    let mac = hmac::sign(&file_key.mac_key(), text.as_bytes());
    text.push_str(&format!(" {}\n", STANDARD_NO_PAD.encode(mac)));
    text.into_bytes()
}

/// Reads a header and unwraps the file's key; gives the header's length too.
pub(super) fn read(input: &mut impl Read, key: &BackupKey) -> Result<(FileKey, u64), BackupError> {
    let text = read_lines(input)?;
    let lines: Vec<&str> = text.lines().collect();
    let [FIRST_LINE, stanza, wrapped, end] = lines[..] else {
        return Err(BackupError::NotABackup("it does not begin as one"));
    };
    let foreign =
        || BackupError::NotABackup("it is an age file that is not encrypted with a passphrase");
    let (salt, work) =
        stanza.strip_prefix(STANZA).and_then(|rest| rest.split_once(' ')).ok_or_else(foreign)?;
    let work: u8 =
        work.parse().ok().filter(|work| (1..=WORK_MAX).contains(work)).ok_or_else(foreign)?;
    let decode = |text: &str| STANDARD_NO_PAD.decode(text).map_err(|_| BackupError::WrongKey);
    let (salt, mut wrapped) = (decode(salt)?, decode(wrapped)?);
    if salt.len() != SALT_BYTES || wrapped.len() != KEY_BYTES + TAG_BYTES {
        return Err(foreign());
    }
    let opened = wrapping(key, &salt, work).open_in_place(nonce(), Aad::empty(), &mut wrapped);
    let opened = opened.ok().and_then(|content| <[u8; KEY_BYTES]>::try_from(&*content).ok());
    let file_key = FileKey(opened.ok_or(BackupError::WrongKey)?);
    let mac = end.strip_prefix(END).and_then(|rest| rest.strip_prefix(' ')).ok_or_else(foreign)?;
    let signed = &text.as_bytes()[..text.len() - mac.len() - 2];
    hmac::verify(&file_key.mac_key(), signed, &decode(mac)?).map_err(|_| BackupError::WrongKey)?;
    Ok((file_key, text.len() as u64))
}

/// The header's text, up to the end of its last line and not a byte further.
fn read_lines(input: &mut impl Read) -> Result<String, BackupError> {
    let mut text = Vec::new();
    let mut byte = [0];
    let mut line_at = 0;
    while text.len() < HEADER_BYTES_MAX && input.read(&mut byte)? == 1 {
        text.push(byte[0]);
        if byte[0] != b'\n' {
            continue;
        }
        if text[line_at..].starts_with(END.as_bytes()) {
            return String::from_utf8(text).map_err(|_| BackupError::NotABackup("it is not text"));
        }
        line_at = text.len();
    }
    Err(BackupError::NotABackup("it does not begin as one"))
}

/// The key that scrypt makes of a secret (RFC 7914).
fn wrapping(key: &BackupKey, salt: &[u8], work: u8) -> LessSafeKey {
    let params = scrypt::Params::new(work, 8, 1, 32).expect("the work factor is within its bounds");
    let mut derived = [0; 32];
    let salt = [SALT_LABEL, salt].concat();
    scrypt::scrypt(&key.secret, &salt, &params, &mut derived).expect("32 bytes are no odd length");
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &derived).expect("it has 32 bytes"))
}

/// Each such key wraps one thing only.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}
