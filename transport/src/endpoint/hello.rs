//! The hello exchange: checks revocation and the cluster ID, and negotiates the protocol version.

use novacron_protocol::ClusterId;
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::version::{Version, VersionRange};
use novacron_protocol::wire::hello::HelloRejection;

/// Decodes the two leading fields of a hello, which are the same in every protocol version.
pub(super) fn decode_fixed_fields(frame: &[u8]) -> Result<(VersionRange, ClusterId), CodecError> {
    codec::decode_prefix(frame, HELLO_BYTES_MAX)
}

/// Returns the protocol version to use. Revocation is checked first, so that a revoked peer learns
/// no cluster details.
pub(super) fn negotiate(
    theirs: (VersionRange, ClusterId),
    ours: (VersionRange, ClusterId),
    is_revoked: impl FnOnce() -> bool,
) -> Result<Version, HelloRejection> {
    if is_revoked() {
        return Err(HelloRejection::Revoked);
    }
    if theirs.1 != ours.1 {
        return Err(HelloRejection::WrongCluster(ours.1));
    }
    ours.0.negotiate(theirs.0).map_err(|_| HelloRejection::Version(ours.0))
}

#[cfg(test)]
mod tests {
    use novacron_protocol::wire::hello::Hello;
    use proptest::prelude::*;

    use super::*;

    fn cluster(last: u8) -> ClusterId {
        format!("0190a1b2-0000-7000-8000-0000000000{last:02x}").parse().unwrap()
    }

    fn range(oldest: u16, newest: u16) -> VersionRange {
        VersionRange { oldest: Version(oldest), newest: Version(newest) }
    }

    #[test]
    fn hello_checks_revocation_then_cluster_then_version() {
        let ours = (range(2, 3), cluster(1));
        assert_eq!(negotiate((range(1, 2), cluster(1)), ours, || false), Ok(Version(2)));
        let rejections = [
            (range(9, 9), 2, true, HelloRejection::Revoked),
            (range(9, 9), 2, false, HelloRejection::WrongCluster(cluster(1))),
            (range(9, 9), 1, false, HelloRejection::Version(range(2, 3))),
        ];
        for (versions, from, revoked, rejection) in rejections {
            assert_eq!(negotiate((versions, cluster(from)), ours, || revoked), Err(rejection));
        }
    }

    #[test]
    fn fixed_fields_of_newer_hello_are_decoded() {
        let hello = Hello { versions: range(7, 9), cluster: cluster(1), software: "later".into() };
        let mut frame = codec::encode(&hello).unwrap();
        frame.extend(b"fields of version nine");
        assert_eq!(decode_fixed_fields(&frame), Ok((range(7, 9), cluster(1))));
    }

    proptest! {
        #[test]
        fn hostile_hellos_never_panic(frame in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_fixed_fields(&frame);
        }
    }
}
