//! First-boot configuration, passed to cloud-init as a NoCloud seed.

use serde::{Deserialize, Serialize};

use crate::Name;
use crate::limits::{CLOUD_INIT_BYTES_MAX, SSH_KEY_LEN_MAX, SSH_KEYS_MAX};

/// A VM's cloud-init settings. Any user with read access to the VM can see them, so do not include
/// secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CloudInit {
    /// Host name of the guest. Defaults to the VM name.
    pub hostname: Option<Name>,
    /// Lines of `authorized_keys` for the image's default user.
    pub ssh_keys: Vec<String>,
    /// cloud-init user-data: a `#cloud-config` document, a script or another supported format.
    pub user_data: Option<String>,
    /// cloud-init network-config, version 1 or 2. Defaults to DHCP.
    pub network_config: Option<String>,
}

impl CloudInit {
    /// Returns the path and error message of the first invalid field.
    pub(super) fn error(&self) -> Option<(String, String)> {
        let invalid = |field: &str, message: String| Some((field.to_owned(), message));
        if self.ssh_keys.len() > SSH_KEYS_MAX {
            return invalid("ssh_keys", format!("must have at most {SSH_KEYS_MAX} keys"));
        }
        for (at, key) in self.ssh_keys.iter().enumerate() {
            if !is_ssh_key(key) {
                let message = "must be a line like `ssh-ed25519 AAAA... name`";
                return invalid(&format!("ssh_keys/{at}"), message.to_owned());
            }
        }
        if let Some(text) = &self.user_data
            && !USER_DATA_PREFIXES.iter().any(|kind| text.starts_with(kind))
        {
            let message = "must begin with `#cloud-config`, `#!` or another cloud-init header";
            return invalid("user_data", message.to_owned());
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
    fn size(&self) -> usize {
        /// Encoding overhead per string or list, in bytes.
        const OVERHEAD: usize = 6;
        let text = |text: &Option<String>| OVERHEAD + text.as_ref().map_or(0, String::len);
        let keys: usize = self.ssh_keys.iter().map(|key| OVERHEAD + key.len()).sum();
        let name = self.hostname.as_ref().map_or(0, |name| name.as_str().len());
        2 * OVERHEAD + name + keys + text(&self.user_data) + text(&self.network_config)
    }
}

/// Valid prefixes of user-data: `#`, which starts all cloud-init headers, or a MIME header.
const USER_DATA_PREFIXES: [&str; 3] = ["#", "Content-Type:", "MIME-Version:"];

fn is_ssh_key(key: &str) -> bool {
    let mut words = key.split(' ').filter(|word| !word.is_empty());
    let is_kind = |word: &str| ["ssh-", "ecdsa-", "sk-"].iter().any(|kind| word.starts_with(kind));
    let is_blob = |word: &str| {
        word.len() >= 16 && word.bytes().all(|b| b.is_ascii_alphanumeric() || b"+/=".contains(&b))
    };
    key.len() <= SSH_KEY_LEN_MAX
        && !key.chars().any(char::is_control)
        && words.next().is_some_and(is_kind)
        && words.next().is_some_and(is_blob)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(change: impl FnOnce(&mut CloudInit)) -> Option<String> {
        let mut seed = CloudInit::default();
        change(&mut seed);
        seed.error().map(|(field, _)| field)
    }

    #[test]
    fn data_that_cloud_init_would_ignore_is_rejected() {
        let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5 ann@desk";
        assert_eq!(with(|seed| seed.ssh_keys = vec![key.to_owned()]), None);
        assert_eq!(with(|seed| seed.user_data = Some("#cloud-config\n{}".to_owned())), None);
        let bad_key = |key: &str| with(|seed| seed.ssh_keys = vec![key.to_owned()]);
        for bad in ["", "ann", "ssh-rsa", "ssh-rsa AAAA\nroot: x", "-----BEGIN PRIVATE KEY-----"] {
            assert_eq!(bad_key(bad).as_deref(), Some("ssh_keys/0"), "{bad}");
        }
        let text = |text: &str| with(|seed| seed.user_data = Some(text.to_owned()));
        assert_eq!(text("packages: [vim]").as_deref(), Some("user_data"));
        let long = format!("#{}", "x".repeat(CLOUD_INIT_BYTES_MAX));
        assert_eq!(text(&long).as_deref(), Some("user_data"));
    }
}
