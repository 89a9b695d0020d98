//! Projects, which own VMs, images, volumes and secrets, and their quotas.

use serde::{Deserialize, Serialize};
use std::iter::Sum;
use std::ops::Add;

use crate::encoding::tagged::is_default;
use crate::{ByteCount, Name};

/// Name of the project that always exists, and that requests use unless they name another.
pub const DEFAULT_PROJECT: &str = "default";

/// Converts a project's name to its form in messages, where `None` is [`DEFAULT_PROJECT`].
pub fn unless_default(project: &Name) -> Option<Name> {
    (project.as_str() != DEFAULT_PROJECT).then(|| project.clone())
}

/// The settings of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ProjectSpec {
    /// Free-form note: at most 1,024 characters, without control characters.
    pub description: String,
    pub quota: Quota,
    /// API requests per second that each member accepts for this project; `null` for the member's
    /// configured limit.
    pub requests_per_second: Option<u32>,
    /// Whether hosts must encrypt the files of the project's VMs.
    #[serde(skip_serializing_if = "is_default")]
    pub encrypt: bool,
}

/// Upper limits on a project's usage. `null` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    pub vms: Option<u32>,
    pub vcpus: Option<u32>,
    pub memory: Option<ByteCount>,
    pub disk: Option<ByteCount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<ByteCount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objects: Option<u32>,
}

impl Quota {
    pub const fn limits_volumes(&self) -> bool {
        self.disk.is_some() || self.objects.is_some()
    }
}

/// The resources that count towards a project's quota. Stopped and pending VMs count too.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct QuotaUsage {
    pub vms: u32,
    /// vCPUs of all VMs, including those that can be hot-plugged.
    pub vcpus: u32,
    /// Memory of all VMs, including memory that can be added while they run.
    pub memory: ByteCount,
    /// Virtual size of all VM disks, replicas and volumes, the most that all snapshots can occupy,
    /// and the size of all images and of the trash.
    pub disk: ByteCount,
    /// Virtual size of the disks in all backups, including those in the trash.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backups: ByteCount,
    /// Number of volumes, snapshots, images, backups, trash entries, secrets, security groups,
    /// schedules, instance groups and recovery plans.
    #[serde(default, skip_serializing_if = "is_default")]
    pub objects: u32,
}

impl QuotaUsage {
    /// The usage of one object that occupies `disk`.
    pub fn object(disk: ByteCount) -> Self {
        Self { disk, objects: 1, ..Self::default() }
    }
}

impl Add for QuotaUsage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            vms: self.vms.saturating_add(other.vms),
            vcpus: self.vcpus.saturating_add(other.vcpus),
            memory: self.memory + other.memory,
            disk: self.disk + other.disk,
            backups: self.backups + other.backups,
            objects: self.objects.saturating_add(other.objects),
        }
    }
}

impl Sum for QuotaUsage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}
