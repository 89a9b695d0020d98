//! The bounds of the fields of requests; see [`novacron_protocol::bounds`](mod@novacron_protocol::bounds).

use novacron_protocol::types::bound::{ANY, between, line};
use novacron_protocol::{ByteCount, Millis, limits};

use crate::backup::RestoreDestination;
use crate::blob::{BLOB_QUERY_DIGESTS_MAX, MissingBlobs};
use crate::claim::ClaimHost;
use crate::cluster::recovery::SetRecoveryKey;
use crate::drain::DrainHost;
use crate::federation::peer::CreatePeerToken;
use crate::ha::DisarmHa;
use crate::host::{CordonHost, HostSpec};
use crate::identity::access::{BindingSubject, RoleInput};
use crate::identity::api_token::CreateApiToken;
use crate::image::PullImage;
use crate::member::{AutopilotSettings, DEAD_AFTER_MAX, DEAD_AFTER_MIN};
use crate::token::{CreateToken, TOKEN_TTL_MAX, TOKEN_TTL_MIN, TOKEN_USES_MAX};
use crate::trash::TrashSettings;
use crate::user::UserSpec;
use crate::vm::CloneVm;
use crate::volume::{ResizeVolume, VolumeSpec};

const TEN_YEARS_MS: u64 = 10 * 365 * 24 * 3600 * 1000;

novacron_protocol::bounds! {
    HostSpec { cordon: line(1, limits::TEXT_LEN_MAX) };
    CordonHost { reason: line(1, limits::TEXT_LEN_MAX) };
    DrainHost { reason: line(1, limits::TEXT_LEN_MAX), parallel: between(1, limits::DRAIN_PARALLEL_MAX) };
    DisarmHa { reason: line(1, limits::TEXT_LEN_MAX) };
    AutopilotSettings { remove_dead_after_ms: between(DEAD_AFTER_MIN, DEAD_AFTER_MAX) };
    CreateToken { ttl_ms: between(TOKEN_TTL_MIN, TOKEN_TTL_MAX), uses: between(1, TOKEN_USES_MAX) };
    ClaimHost { ttl_ms: between(TOKEN_TTL_MIN, TOKEN_TTL_MAX) };
    CreatePeerToken { ttl_ms: between(TOKEN_TTL_MIN, TOKEN_TTL_MAX) };
    CreateApiToken { ttl_ms: between(1_000, TEN_YEARS_MS) };
    UserSpec { groups: between(0, limits::USER_GROUPS_MAX) };
    RoleInput { rules: between(1, limits::ROLE_RULES_MAX) } nested [rules];
    BindingSubject { name in Group: line(1, limits::BINDING_GROUP_CHARS_MAX) };
    MissingBlobs { digests: between(0, BLOB_QUERY_DIGESTS_MAX) };
    RestoreDestination { disks in InPlace: between(0, limits::DISKS_MAX + 1), networks in NewVm: between(0, limits::NETWORKS_MAX) };
    VolumeSpec { size: between(ByteCount::mib(1), limits::DISK_MAX) };
    ResizeVolume { size: between(1, limits::DISK_MAX) };
    TrashSettings { retention_ms: between(Millis::ZERO, limits::TRASH_RETENTION_MAX) };
    SetRecoveryKey {} parsed { public_key: ANY.format("age-recipient") };
    PullImage {} parsed { source: ANY.format("image-source"), checksum: ANY.format("checksum") };
    CloneVm {} parsed {
        network_config: between(0, limits::CLOUD_INIT_BYTES_MAX).pattern(novacron_protocol::bounds::syntax::NO_NUL),
    };
}
