//! Seals a key to the TPM, and proves which TPM this is, with `tpm2-tools`.
//!
//! The key is bound to no PCR, so that an update of the firmware or the kernel cannot lock a remote host. It is
//! also exempt from the TPM's dictionary attack protection (`noda`), which counts each power cut as an attack.
//! `systemd-creds` 252 can do neither; see `findings/systemd-creds-tpm.sh`.

use std::fs::{self, File};
use std::io;
use std::process::Command;
use std::time::Duration;

use novacron_protocol::identity::secret::{Secret, SymmetricKey};
use novacron_protocol::wire::claim::TpmEvidence;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

const DEFAULT_DEVICE: &str = "device:/dev/tpmrm0";
const PRIMARY_ATTRIBUTES: &str =
    "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|restricted|decrypt|noda";
const SEALED_ATTRIBUTES: &str = "fixedtpm|fixedparent|userwithauth|noda";
const TIMEOUT: Duration = Duration::from_secs(30);

/// A `TPM2B_PUBLIC` and a `TPM2B_PRIVATE`, and the device that made them.
#[derive(Serialize, Deserialize)]
struct SealedKey {
    device: String,
    public: Vec<u8>,
    private: Vec<u8>,
}

/// A TPM with its primary key, which it derives anew from its own seed each time.
struct TpmSession<'a> {
    device: &'a str,
    dir: TempDir,
}

/// A TPM's endorsement key.
pub(crate) struct Endorsement<'a> {
    tpm: TpmSession<'a>,
    pub(crate) evidence: TpmEvidence,
}

impl<'a> Endorsement<'a> {
    pub(crate) fn open(device: &'a str) -> io::Result<Self> {
        let tpm = TpmSession::open(device)?;
        tpm.run("tpm2_createek -G rsa -c endorsement -f der -u endorsement.der", &[])?;
        tpm.run("tpm2_readpublic -c primary -n name", &[])?;
        let read = |name| fs::read(tpm.dir.path().join(name));
        let key_name = read("name")?
            .try_into()
            .map_err(|_| io::Error::other("the name has the wrong size"))?;
        let evidence =
            TpmEvidence { endorsement_key: read("endorsement.der")?, key_name, answer: None };
        Ok(Self { tpm, evidence })
    }

    /// Decrypts the output of `tpm2_makecredential`.
    pub(crate) fn activate(&self, credential: &[u8]) -> io::Result<Secret> {
        let (tpm, dir) = (&self.tpm, self.tpm.dir.path());
        fs::write(dir.join("credential"), credential)?;
        tpm.run("tpm2_startauthsession --policy-session -S session", &[])?;
        let line = "tpm2_activatecredential -c primary -C endorsement -P session:session -i credential -o secret";
        let activated =
            tpm.run("tpm2_policysecret -S session -c e", &[]).and_then(|_| tpm.run(line, &[]));
        // A TPM has room for few sessions.
        let _ = tpm.run("tpm2_flushcontext session", &[]);
        activated?;
        let secret = fs::read(dir.join("secret"))?.try_into();
        secret.map(Secret).map_err(|_| io::Error::other("the secret has the wrong size"))
    }
}

/// Returns the device for new keys, according to the setting `tpm`.
pub(crate) fn device(setting: &str) -> Option<&str> {
    match setting {
        "none" => None,
        "auto" => {
            File::options().read(true).write(true).open("/dev/tpmrm0").ok().map(|_| DEFAULT_DEVICE)
        }
        device => Some(device),
    }
}

/// Seals `key`, and checks that the TPM gives it back.
pub(super) fn seal(device: &str, key: &SymmetricKey) -> io::Result<Vec<u8>> {
    let tpm = TpmSession::open(device)?;
    tpm.run(
        &format!("tpm2_create -C primary -a {SEALED_ATTRIBUTES} -i - -u public -r private"),
        &key.0,
    )?;
    let read = |name| fs::read(tpm.dir.path().join(name));
    let sealed = serde_json::to_vec(&SealedKey {
        device: device.to_owned(),
        public: read("public")?,
        private: read("private")?,
    })?;
    match unseal(device, &sealed)? == *key {
        true => Ok(sealed),
        false => Err(io::Error::other("the TPM returned another key")),
    }
}

pub(super) fn unseal(setting: &str, sealed: &[u8]) -> io::Result<SymmetricKey> {
    let SealedKey { device: former, public, private } = serde_json::from_slice(sealed)?;
    let tpm = TpmSession::open(device(setting).unwrap_or(&former))?;
    fs::write(tpm.dir.path().join("public"), public)?;
    fs::write(tpm.dir.path().join("private"), private)?;
    tpm.run("tpm2_load -C primary -u public -r private -c sealed", &[])?;
    let key = tpm.run("tpm2_unseal -c sealed", &[])?;
    key.try_into().map(SymmetricKey).map_err(|_| io::Error::other("the key has the wrong size"))
}

impl<'a> TpmSession<'a> {
    fn open(device: &'a str) -> io::Result<Self> {
        let tpm = Self { device, dir: tempfile::tempdir()? };
        tpm.run(
            &format!(
                "tpm2_createprimary -C o -G ecc256:aes128cfb -a {PRIMARY_ATTRIBUTES} -c primary"
            ),
            &[],
        )?;
        Ok(tpm)
    }

    fn run(&self, line: &str, input: &[u8]) -> io::Result<Vec<u8>> {
        let run = |line: &str, input| {
            let mut words = line.split(' ');
            let mut command = Command::new(words.next().unwrap_or_default());
            command.args(words).env("TPM2TOOLS_TCTI", self.device).current_dir(self.dir.path());
            novacron_process::run(&mut command, input, TIMEOUT)
        };
        let output = run(line, input)
            .map_err(|error| io::Error::other(format!("cannot run tpm2-tools: {error}")))?;
        // A TPM has room for three objects, and only the kernel's device frees them by itself.
        if self.device != DEFAULT_DEVICE {
            run("tpm2_flushcontext --transient-object", &[])?;
        }
        if output.status.success() {
            Ok(output.stdout)
        } else {
            novacron_process::stdout(output).map(String::into_bytes)
        }
    }
}
