//! Turns a VM's cloud-init settings into the user-data of an instance.
//!
//! A cloud's metadata service supplies its own host name and keys, so those of the VM travel as a
//! second part of a cloud-config archive.

use novacron_protocol::vm::CloudInit;
use serde_json::json;

/// Upper bound of the bytes that [`render`] adds to the settings, apart from escapes.
pub(crate) const OVERHEAD_BYTES: u64 = 512;

/// Returns the user-data for `settings`, or `None` if they are empty.
pub(crate) fn render(settings: &CloudInit) -> Option<String> {
    let keys = settings.ssh_keys.iter().filter(|line| !CloudInit::is_key_comment(line));
    let keys: Vec<&str> = keys.map(|key| key.trim()).collect();
    if keys.is_empty() && settings.hostname.is_none() {
        return settings.user_data.clone();
    }
    // Keys are added to those in the user's part, and the user's host name wins.
    let mut config = json!({ "merge_how": "list(append)+dict(no_replace,recurse_list)+str()" });
    if !keys.is_empty() {
        config["ssh_authorized_keys"] = json!(keys);
    }
    if let Some(name) = &settings.hostname {
        let field = if name.as_str().contains('.') { "fqdn" } else { "hostname" };
        config[field] = json!(name.as_str());
    }
    // cloud-init parses both documents as YAML, of which JSON is a subset.
    let own = format!("#cloud-config\n{config}\n");
    let parts = settings.user_data.iter().chain([&own]).map(|text| json!({ "content": text }));
    Some(format!("#cloud-config-archive\n{}\n", json!(Vec::from_iter(parts))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_data_is_wrapped_only_to_add_keys_or_a_host_name() {
        let mut settings = CloudInit::default();
        assert_eq!(render(&settings), None);
        settings.user_data = Some("#!/bin/sh\necho \"hi\"\n".to_owned());
        settings.ssh_keys = vec!["# a comment".to_owned()];
        assert_eq!(render(&settings), settings.user_data);

        settings.ssh_keys.push("ssh-ed25519 AAAA".to_owned());
        settings.hostname = Some("www".parse().unwrap());
        let text = render(&settings).unwrap();
        assert!((text.len() as u64) < settings.size() as u64 + OVERHEAD_BYTES);
        let parts: serde_json::Value =
            serde_json::from_str(text.strip_prefix("#cloud-config-archive\n").unwrap()).unwrap();
        assert_eq!(parts[0]["content"].as_str(), settings.user_data.as_deref());
        let own = parts[1]["content"].as_str().unwrap();
        assert!(own.contains(r#""ssh_authorized_keys":["ssh-ed25519 AAAA"]"#), "{own}");
        assert!(own.contains(r#""hostname":"www""#), "{own}");
    }
}
