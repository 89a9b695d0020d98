//! First-boot configuration, passed to cloud-init as a NoCloud seed.

use serde::{Deserialize, Serialize};

use crate::Name;
use crate::identity::secret::{REDACTED, Sealed};
use crate::limits::{CLOUD_INIT_BYTES_MAX, SSH_KEY_LEN_MAX};
use crate::network::hostname::GuestHostname;

/// A VM's cloud-init settings. User-data is encrypted and write-only. Any user with read access to
/// the VM can see the other settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CloudInit {
    /// Short or fully qualified host name of the guest. Defaults to the VM name.
    #[schema(value_type = Option<String>)]
    pub hostname: Option<GuestHostname>,
    /// Lines of `authorized_keys` for the image's default user.
    pub ssh_keys: Vec<String>,
    /// User-data: a `#cloud-config` document, a script, or other text that the guest understands.
    /// It reads as `<redacted>`, which in an update keeps the stored text.
    pub user_data: Option<String>,
    /// Secret of the VM's project whose value is copied to `user_data` when the spec is written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_data_secret: Option<Name>,
    /// The encrypted user-data, which members store instead of `user_data`. Not part of the API.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(ignore, value_type = Option<String>)]
    pub sealed_user_data: Option<Sealed>,
    /// cloud-init network-config, version 1 or 2. Defaults to DHCP.
    pub network_config: Option<String>,
}

impl CloudInit {
    /// Replaces the user-data, plain or encrypted, with [`REDACTED`].
    pub(super) fn redact(&mut self) {
        if self.sealed_user_data.take().is_some() || self.user_data.is_some() {
            self.user_data = Some(REDACTED.to_owned());
        }
    }

    /// Returns whether a line of `authorized_keys` is blank or a comment.
    pub fn is_key_comment(line: &str) -> bool {
        line.trim_start().chars().next().is_none_or(|first| first == '#')
    }

    /// Whether a cloud host must wrap the user-data in a cloud-config archive, to add SSH keys or a
    /// host name.
    pub fn needs_archive(&self) -> bool {
        self.hostname.is_some() || self.ssh_keys.iter().any(|line| !Self::is_key_comment(line))
    }

    /// Returns an error message if the plain user-data needs an archive, but has a format that
    /// cloud-init ignores there (`findings/cloud-init-archive-include.sh`).
    pub fn archive_error(&self) -> Option<String> {
        /// cloud-init looks for the MIME header in this many bytes.
        const MIME_SEARCH_BYTES: usize = 4096;
        let text = self.user_data.as_ref().filter(|_| self.needs_archive())?.to_ascii_lowercase();
        let is_mime = text.find("mime-version:").is_some_and(|at| at < MIME_SEARCH_BYTES);
        let mut headers = ["#include", "#cloud-config-archive"].into_iter();
        let header = headers.find(|header| text.trim_start().starts_with(header));
        let format = header.or(is_mime.then_some("MIME"))?;
        Some(format!(
            "cannot combine {format} user-data with SSH keys or a host name on cloud hosts; set \
             them in the user-data"
        ))
    }

    /// Returns the path and error message of the first invalid field.
    pub(super) fn error(&self) -> Option<(String, String)> {
        let invalid = |field: &str, message: String| Some((field.to_owned(), message));
        for (at, key) in self.ssh_keys.iter().enumerate() {
            if !Self::is_key_comment(key) && !is_ssh_key(key) {
                let message = "must be a line like `ssh-ed25519 AAAA... name`";
                return invalid(&format!("ssh_keys/{at}"), message.to_owned());
            }
        }
        let texts = [("user_data", &self.user_data), ("network_config", &self.network_config)];
        for (field, text) in texts {
            if text.as_ref().is_some_and(|text| text.contains('\0')) {
                return invalid(field, "must not contain NUL characters".to_owned());
            }
        }
        let len = self.size();
        if len > CLOUD_INIT_BYTES_MAX {
            let message = format!(
                "cloud-init data must total at most {CLOUD_INIT_BYTES_MAX} bytes, not {len}"
            );
            return invalid("user_data", message);
        }
        None
    }

    /// Returns the size in bytes that counts against [`CLOUD_INIT_BYTES_MAX`].
    pub fn size(&self) -> usize {
        /// Encoding overhead per string or list, in bytes.
        const OVERHEAD: usize = 6;
        let text = |text: &Option<String>| OVERHEAD + text.as_ref().map_or(0, String::len);
        let keys: usize = self.ssh_keys.iter().map(|key| OVERHEAD + key.len()).sum();
        let name = self.hostname.as_ref().map_or(0, |name| name.as_str().len());
        let sealed = self.sealed_user_data.as_ref().map_or(0, Sealed::plain_len);
        2 * OVERHEAD + name + keys + sealed + text(&self.user_data) + text(&self.network_config)
    }
}

/// Checks a line of `authorized_keys`. Options such as `from="..."` may precede the key type.
fn is_ssh_key(key: &str) -> bool {
    let words: Vec<&str> = key.split_whitespace().collect();
    let is_kind = |word: &str| ["ssh-", "ecdsa-", "sk-"].iter().any(|kind| word.starts_with(kind));
    let is_blob = |word: &str| {
        word.len() >= 16 && word.bytes().all(|b| b.is_ascii_alphanumeric() || b"+/=".contains(&b))
    };
    key.len() <= SSH_KEY_LEN_MAX
        && !key.trim_end().chars().any(|c| c.is_control() && c != '\t')
        && words.windows(2).any(|pair| is_kind(pair[0]) && is_blob(pair[1]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::hostname::GuestHostnameError;

    fn with(change: impl FnOnce(&mut CloudInit)) -> Option<String> {
        let mut seed = CloudInit::default();
        change(&mut seed);
        crate::Bounded::first_breach(&seed).or(seed.error()).map(|(field, _)| field)
    }

    #[test]
    fn large_or_headerless_user_data_and_whole_key_files_are_accepted() {
        for text in ["#".repeat(20_000), "version: v1alpha1\nmachine: {}".to_owned()] {
            assert_eq!(with(|seed| seed.user_data = Some(text)), None);
        }
        let lines = ["# team", "", "no-pty,from=\"10.*\" ssh-ed25519\tAAAAC3NzaC1lZDI1NTE5 ann\n"];
        assert_eq!(with(|seed| seed.ssh_keys = lines.map(str::to_owned).into()), None);
    }

    #[test]
    fn hostname_may_be_fully_qualified() {
        let parse = str::parse::<GuestHostname>;
        assert_eq!(parse("Web1.example.org.").unwrap().as_str(), "Web1.example.org");
        for bad in ["", "a..b", "-a", "a-.b", "a\"b", &"x".repeat(64), &"abc.".repeat(64)] {
            assert_eq!(parse(bad), Err(GuestHostnameError), "{bad}");
        }
    }

    #[test]
    fn invalid_keys_and_oversized_data_are_rejected() {
        let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5 ann@desk";
        assert_eq!(with(|seed| seed.ssh_keys = vec![key.to_owned()]), None);
        assert_eq!(with(|seed| seed.user_data = Some("#cloud-config\n{}".to_owned())), None);
        let bad_key = |key: &str| with(|seed| seed.ssh_keys = vec![key.to_owned()]);
        for bad in ["ann", "ssh-rsa", "ssh-rsa AAAA\nroot: x", "-----BEGIN PRIVATE KEY-----"] {
            assert_eq!(bad_key(bad).as_deref(), Some("ssh_keys/0"), "{bad}");
        }
        let text = |text: &str| with(|seed| seed.user_data = Some(text.to_owned()));
        assert_eq!(text("a\0b").as_deref(), Some("user_data"));
        let long = format!("#{}", "x".repeat(CLOUD_INIT_BYTES_MAX));
        assert_eq!(text(&long).as_deref(), Some("user_data"));
    }
}
