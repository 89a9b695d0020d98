//! SHA checksums and the lists in which they are published.

use std::io::Read as _;
use std::path::Path;

use ring::digest::{self, Algorithm};

use crate::error::{ImportResult, invalid, reading};
use crate::workspace::{Workspace, open};

/// The expected digest of a file.
pub(crate) struct Checksum {
    algorithm: &'static Algorithm,
    hex: String,
}

impl Checksum {
    /// Parses `ALGORITHM:HEX`, or `HEX` alone, whose length selects the algorithm.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        let (name, hex) = text.split_once(':').unwrap_or(("", &text));
        let algorithm = match (name, hex.len()) {
            // The manifests of OVF 1 packages use SHA-1.
            ("" | "sha1", 40) => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            ("" | "sha256", 64) => &digest::SHA256,
            ("" | "sha512", 128) => &digest::SHA512,
            _ => return None,
        };
        hex.bytes().all(|b| b.is_ascii_hexdigit()).then(|| Self { algorithm, hex: hex.to_owned() })
    }

    /// Parses `HEX  NAME` (GNU) or `SHA256 (NAME) = HEX` (BSD and OVF) into name and checksum.
    pub(crate) fn parse_line(line: &str) -> Option<(&str, Self)> {
        if let Some((hex, name)) = line.split_once(' ')
            && let Some(checksum) = Self::parse(hex)
        {
            return Some((name.trim().trim_start_matches('*').trim_start_matches("./"), checksum));
        }
        let (label, hex) = line.rsplit_once('=')?;
        Some((label.split_once('(')?.1.trim_end().strip_suffix(')')?, Self::parse(hex)?))
    }

    pub(crate) fn verify(&self, workspace: &Workspace<'_>, path: &Path) -> ImportResult {
        workspace.report("verifying", path, "");
        let (mut file, _) = open(path)?;
        let mut hasher = self.hasher();
        let mut buffer = vec![0; 1 << 20];
        while let len @ 1.. = file.read(&mut buffer).map_err(reading(path))? {
            hasher.update(&buffer[..len]);
        }
        self.compare(hasher, path)
    }

    pub(crate) fn hasher(&self) -> digest::Context {
        digest::Context::new(self.algorithm)
    }

    /// Checks the digest of what `hasher` received. `path` names the file in the error.
    pub(crate) fn compare(&self, hasher: digest::Context, path: &Path) -> ImportResult {
        let actual: String = hasher.finish().as_ref().iter().map(|b| format!("{b:02x}")).collect();
        if actual != self.hex {
            return Err(invalid(path, format!("has checksum {actual}, expected {}", self.hex)));
        }
        Ok(())
    }
}
