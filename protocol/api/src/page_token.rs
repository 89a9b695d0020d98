//! Pagination tokens: base64 of a checksum and the id of the page's last item.
//!
//! Tokens are opaque to clients and grant no rights. The checksum is not a signature; it only
//! detects tokens that belong to another list.

use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use novacron_protocol::Digest;

const CHECKSUM_BYTES: usize = 8;

/// Returns the pagination token for the next page of a list. `id` is the id of the last item on the
/// current page. `list` identifies the list and its filters.
pub fn encode(list: &str, id: &str) -> String {
    let mut bytes = checksum(list, id).to_vec();
    bytes.extend(id.as_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes a pagination token and returns the id of the last item on the previous page. Returns
/// `None` if the token is malformed or was issued for a different `list`.
pub fn decode<I: FromStr>(list: &str, token: &str) -> Option<I> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let (found, id) = bytes.split_first_chunk::<CHECKSUM_BYTES>()?;
    let id = std::str::from_utf8(id).ok()?;
    if *found != checksum(list, id) {
        return None;
    }
    id.parse().ok()
}

fn checksum(list: &str, id: &str) -> [u8; CHECKSUM_BYTES] {
    let digest = Digest::of(format!("novacron page 1\0{list}\0{id}").as_bytes());
    *digest.0.first_chunk().expect("a digest has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::MemberId;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn token_is_valid_only_for_its_own_list(list in ".{0,20}", other in ".{0,20}", id: u64) {
            let token = encode(&list, &id.to_string());
            prop_assert_eq!(decode::<MemberId>(&list, &token), Some(MemberId(id)));
            prop_assert!(list == other || decode::<MemberId>(&other, &token).is_none());
        }

        #[test]
        fn hostile_tokens_never_panic(token in "\\PC{0,60}", bytes: Vec<u8>) {
            prop_assert!(decode::<MemberId>("members", &token).is_none());
            let _ = decode::<MemberId>("members", &URL_SAFE_NO_PAD.encode(bytes));
        }
    }
}
