//! Reads user-data files, and prints a VM's user-data.

use std::fs;
use std::io::Read as _;
use std::path::Path;

use flate2::read::MultiGzDecoder;
use novacron_api::identity::secret::UserDataView;
use novacron_api::vm::VmView;
use novacron_protocol::limits::CLOUD_INIT_BYTES_MAX;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::resolve;

/// The first bytes of a gzip file (RFC 1952).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Reads plain or gzipped user-data. Removes a byte order mark, which would hide the header.
pub(super) fn read_user_data(path: &Path) -> CliResult<String> {
    let unreadable = |error| CliError::unreadable(path, &error);
    let invalid = |why: &str| CliError::new(format!("user-data {} {why}", path.display()));
    let mut bytes = fs::read(path).map_err(unreadable)?;
    if bytes.starts_with(&GZIP_MAGIC) {
        let packed = std::mem::take(&mut bytes);
        let mut plain = MultiGzDecoder::new(&*packed).take(CLOUD_INIT_BYTES_MAX as u64 + 1);
        plain.read_to_end(&mut bytes).map_err(unreadable)?;
    }
    if bytes.len() > CLOUD_INIT_BYTES_MAX {
        return Err(invalid(&format!("exceeds {CLOUD_INIT_BYTES_MAX} bytes of uncompressed text"))
            .hint("let the guest download it with `#include URL`"));
    }
    let text = String::from_utf8(bytes).map_err(|_| invalid("is not UTF-8 text"))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

pub(super) fn reveal(invocation: &Invocation, vm: &str) -> CliResult {
    let client = invocation.client()?;
    let id = resolve::find::<VmView>(client, vm)?.view.meta.id;
    let revealed = client.get::<UserDataView>(&format!("/vms/{id}/user-data"))?;
    invocation.output.print(&revealed.value, revealed.view.user_data.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzipped_user_data_is_unpacked_up_to_the_limit() {
        let read = |text: &str| {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            let mut packed = flate2::read::GzEncoder::new(text.as_bytes(), Default::default());
            std::io::copy(&mut packed, &mut file).unwrap();
            read_user_data(file.path())
        };
        assert_eq!(read("\u{feff}#cloud-config\n").unwrap(), "#cloud-config\n");
        let error = read(&"#".repeat(CLOUD_INIT_BYTES_MAX + 1)).unwrap_err();
        assert!(error.to_string().contains("exceeds"), "{error}");
    }
}
