//! Turns a VM's cloud-init settings into the user-data of an instance.
//!
//! A cloud's metadata service supplies its own host name and keys, so those of the VM travel as a
//! second part of a cloud-config archive.

use std::io::Read as _;

use flate2::Compression;
use flate2::read::GzEncoder;
use novacron_agent::hypervisor::{HypervisorError, HypervisorResult};
use novacron_protocol::ByteCount;
use novacron_protocol::vm::CloudInit;
use serde_json::{Value, json};

/// Upper bound of the bytes that [`render`] adds to the settings, apart from escapes.
pub(crate) const OVERHEAD_BYTES: u64 = 512;

/// Returns the user-data for `settings`, or `None` if they are empty. Equal settings give equal
/// bytes, which a repeated launch request needs.
///
/// # Errors
/// If the user-data cannot be wrapped, or is larger than `max`.
pub(crate) fn render(settings: &CloudInit, max: ByteCount) -> HypervisorResult<Option<Vec<u8>>> {
    if let Some(message) = settings.archive_error() {
        return Err(HypervisorError::Refused(message));
    }
    let bytes = match settings.needs_archive().then(|| archive(settings)) {
        // Escapes can push settings that the scheduler has accepted over the limit.
        Some(text) if text.len() as u64 > max.0 => Some(gzip(&text)),
        text => text.or_else(|| settings.user_data.clone()).map(String::into_bytes),
    };
    let len = bytes.as_ref().map_or(0, Vec::len);
    if len as u64 > max.0 {
        let text = format!("the user-data has {len} bytes, but the cloud accepts only {max}");
        return Err(HypervisorError::Refused(text));
    }
    Ok(bytes)
}

fn archive(settings: &CloudInit) -> String {
    let keys = settings.ssh_keys.iter().filter(|line| !CloudInit::is_key_comment(line));
    let keys: Vec<&str> = keys.map(|key| key.trim()).collect();
    // Keys are added to those in the user's part, and the user's host name wins.
    let mut config = json!({ "merge_how": "list(append)+dict(no_replace,recurse_list)+str()" });
    if !keys.is_empty() {
        config["ssh_authorized_keys"] = json!(keys);
    }
    if let Some(name) = &settings.hostname {
        let field = if name.as_str().contains('.') { "fqdn" } else { "hostname" };
        config[field] = json!(name.as_str());
    }
    let own = format!("#cloud-config\n{}\n", to_yaml(&config));
    let parts = settings.user_data.iter().chain([&own]).map(|text| json!({ "content": text }));
    format!("#cloud-config-archive\n{}\n", to_yaml(&parts.collect()))
}

/// Writes JSON, and also escapes the characters that YAML 1.1 forbids or takes for line breaks.
fn to_yaml(value: &Value) -> String {
    let escape = |c: char| match c {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(c))
        }
        _ => c.to_string(),
    };
    value.to_string().chars().map(escape).collect()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut encoder = GzEncoder::new(text.as_bytes(), Compression::best());
    encoder.read_to_end(&mut bytes).expect("reading from memory cannot fail");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: ByteCount = ByteCount(16 << 10);

    fn with_hostname(text: &str) -> CloudInit {
        let (hostname, user_data) = ("www".parse().ok(), Some(text.to_owned()));
        CloudInit { hostname, user_data, ..CloudInit::default() }
    }

    #[test]
    fn formats_that_an_archive_cannot_hold_are_refused_by_name() {
        for (text, format) in [
            ("\n#Include-once\nhttps://example.org/", "#include"),
            ("#cloud-config-archive\n[]", "#cloud-config-archive"),
            ("Content-Type: multipart/mixed\nMIME-Version: 1.0\n", "MIME"),
        ] {
            let settings = with_hostname(text);
            assert!(render(&settings, MAX).unwrap_err().to_string().contains(format));
            let alone = CloudInit { hostname: None, ..settings };
            assert_eq!(render(&alone, MAX), Ok(Some(text.into())));
        }
    }

    #[test]
    fn characters_that_yaml_rejects_are_escaped() {
        assert!(archive(&with_hostname("\u{7f}\u{85}é")).contains(r"\u007f\u0085é"));
    }

    #[test]
    fn archive_that_outgrows_the_limit_is_compressed() {
        let settings = with_hostname(&"echo \"a\"\n".repeat(1_600));
        let bytes = render(&settings, MAX).unwrap().unwrap();
        let text = std::io::read_to_string(flate2::read::GzDecoder::new(&*bytes)).unwrap();
        assert_eq!(text, archive(&settings));
    }

    #[test]
    fn user_data_is_wrapped_only_to_add_keys_or_a_host_name() {
        let mut settings = CloudInit::default();
        assert_eq!(render(&settings, MAX), Ok(None));
        settings.user_data = Some("#!/bin/sh\necho \"hi\"\n".to_owned());
        settings.ssh_keys = vec!["# a comment".to_owned()];
        assert_eq!(render(&settings, MAX), Ok(settings.user_data.clone().map(Vec::from)));

        settings.ssh_keys.push("ssh-ed25519 AAAA".to_owned());
        settings.hostname = Some("www".parse().unwrap());
        let text = String::from_utf8(render(&settings, MAX).unwrap().unwrap()).unwrap();
        assert!((text.len() as u64) < settings.size() as u64 + OVERHEAD_BYTES);
        let parts: Value =
            serde_json::from_str(text.strip_prefix("#cloud-config-archive\n").unwrap()).unwrap();
        assert_eq!(parts[0]["content"].as_str(), settings.user_data.as_deref());
        let own = parts[1]["content"].as_str().unwrap();
        assert!(own.contains(r#""ssh_authorized_keys":["ssh-ed25519 AAAA"]"#), "{own}");
        assert!(own.contains(r#""hostname":"www""#), "{own}");
    }
}
