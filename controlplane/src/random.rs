//! Generates random ids and secrets for the API.

use novacron_protocol::Timestamp;
use novacron_protocol::identity::secret::Secret;
use novacron_protocol::site::credential::SiteSecret;
use rand::TryRng as _;
use rand::rngs::SysRng;
use uuid::Uuid;

/// Generates a UUID v7. These ids sort by creation time, as far as the members' clocks agree.
pub(crate) fn uuid(at: Timestamp) -> Uuid {
    uuid::Builder::from_unix_timestamp_millis(at.0, &rand::random()).into_uuid()
}

/// Generates a 256-bit secret from the operating system's random source.
pub(crate) fn secret() -> Secret {
    Secret(bytes())
}

/// Generates the secret of a site credential from the operating system's random source.
pub(crate) fn site_secret() -> SiteSecret {
    SiteSecret(u128::from_be_bytes(bytes()))
}

/// Returns random bytes. Panics if the kernel's random source fails, because there is no safe
/// fallback.
fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SysRng.try_fill_bytes(&mut bytes).expect("the kernel's random source does not fail");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_ids_sort_after_earlier_ones_and_no_two_are_the_same() {
        let (early, late) = (uuid(Timestamp(1_000)), uuid(Timestamp(1_001)));
        assert!(early < late);
        assert_ne!(uuid(Timestamp(1_000)), early);
        assert_eq!(early.get_version_num(), 7);
    }
}
