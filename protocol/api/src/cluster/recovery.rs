//! Recovery of the cluster from a control-plane backup.

use novacron_protocol::{Name, UtcTime};
use serde::{Deserialize, Serialize};

/// Response to `GET /cluster/recovery`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterRecoveryView {
    /// Whether the cluster has a recovery key. The public half is not shown, because with it a host
    /// could forge a control-plane backup.
    pub has_key: bool,
    /// `null` unless the cluster was restored and no admin has accepted that yet.
    pub mode: Option<RecoveryModeView>,
    /// The hosts whose sites stay in recovery mode, although the cluster has left it, until they have
    /// reported or are confirmed down. Empty unless the caller may read all hosts.
    #[serde(default)]
    pub awaited_hosts: Vec<Name>,
}

/// How the hosts differ from the backup that was restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RecoveryModeView {
    /// The time of the last change that the backup has.
    pub state_at: UtcTime,
    /// The hosts that have reported their VMs. They include any that were removed after the backup.
    pub reported_hosts: Vec<Name>,
    pub silent_hosts: Vec<Name>,
    /// One sentence for each. Empty unless the caller may read the VMs of all projects.
    pub differences: Vec<String>,
    /// Number of differences that are not listed.
    pub omitted: u32,
}

/// Request body of `POST /cluster/recovery/accept`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AcceptRestore {
    /// Whether to go on without the silent hosts. Their sites stay in recovery mode, except for a default
    /// site that had no HA VM.
    pub force: bool,
}

/// Request body of `PUT /cluster/recovery/key`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetRecoveryKey {
    /// An age public key. Its secret half never enters the cluster.
    #[schema(example = "age1yvk32z5pn2z5jn5jq6leycfs50l3rdxjfaeaxrmmlctamzfgt9fqjj7683")]
    pub public_key: String,
}
