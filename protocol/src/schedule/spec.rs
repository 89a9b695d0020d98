//! The settings of a schedule, and their validation.

use serde::{Deserialize, Serialize};
use strum::Display;

use super::cron::{CronError, CronTimes};
use crate::identity::access::{AccessKind, Verb};
use crate::limits::TEXT_LEN_MAX;
use crate::{Bounded as _, Labels, Millis, Name, SpecError};

/// An action, its times and its policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSettings {
    /// Minute, hour, day of month, month and day of week as in `crontab(5)`, or `@daily` and so on.
    pub cron: String,
    /// IANA time zone of the expression. Defaults to `UTC`.
    #[serde(default = "utc")]
    pub time_zone: String,
    pub action: ScheduleAction,
    /// Labels that a VM must have; `{}` selects all VMs of the project. Only for actions on VMs.
    #[serde(default)]
    pub selector: Option<Labels>,
    /// Whether the schedule runs only on request.
    #[serde(default)]
    pub paused: bool,
    /// Seconds that an attempt may take. Defaults to a day with a repository, or else 15 minutes.
    #[serde(default)]
    pub timeout_s: Option<u32>,
    /// How often a failed attempt is repeated.
    #[serde(default)]
    pub retries: u32,
    /// Seconds before the first retry. The delay doubles, up to a day. Defaults to 60.
    #[serde(default = "one_minute_s")]
    pub retry_delay_s: u32,
    /// Each VM's runs start up to this many seconds late, to spread the load.
    #[serde(default)]
    pub jitter_s: u32,
    #[serde(default)]
    pub overlap: OverlapPolicy,
    /// Defaults to `run-latest` for snapshots and actions with a repository, or else `skip`.
    #[serde(default)]
    pub missed: Option<MissedRunPolicy>,
}

fn utc() -> String {
    "UTC".to_owned()
}

const fn one_minute_s() -> u32 {
    60
}

/// The work of a schedule. An omitted `repository` is the default repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display, utoipa::ToSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
#[strum(serialize_all = "kebab-case")]
pub enum ScheduleAction {
    /// Backs up each VM.
    Backup { repository: Option<Name> },
    /// Takes a snapshot of each VM, and deletes all but this schedule's newest `keep`.
    Snapshot { keep: u32 },
    /// Starts each stopped VM.
    Start,
    /// Shuts each VM down.
    Stop,
    /// Shuts each running VM down and starts it again.
    Restart,
    /// Runs a program with arguments in each running guest, through `qemu-ga`.
    Command { command: Vec<String> },
    /// Boots each VM's latest backup without a network. `expect` is text on the serial console.
    BootTest { expect: Option<String> },
    /// Posts JSON to `url`. `secret` names the project's secret that signs the request.
    Webhook { url: String, secret: Option<Name> },
    /// Applies a repository's retention policy, and frees unused data.
    Prune { repository: Option<Name> },
    /// Reads and checks all backups in a repository.
    Verify { repository: Option<Name> },
    /// Copies a repository's backups to the repository `to`.
    Sync { repository: Option<Name>, to: Name },
    /// Backs up the cluster state, and with `images` also the images' data.
    ControlPlaneBackup {
        repository: Option<Name>,
        #[serde(default)]
        images: bool,
    },
}

/// Policy for a run that is due before the previous one has finished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum OverlapPolicy {
    /// The new run is skipped.
    #[default]
    Skip,
    /// One new run waits, and further ones are skipped.
    Queue,
    /// The previous run is cancelled.
    Replace,
}

/// Policy for runs that could not start within five minutes, as during an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum MissedRunPolicy {
    /// All are recorded as missed.
    Skip,
    /// The latest one starts late, and the others are recorded as missed.
    RunLatest,
}

impl ScheduleAction {
    /// Whether the agent of each selected VM runs the action, instead of the leader.
    pub const fn runs_on_agent(&self) -> bool {
        use ScheduleAction::{Backup, Command, Restart, Snapshot, Start, Stop};
        matches!(self, Backup { .. } | Snapshot { .. } | Start | Stop | Restart | Command { .. })
    }

    /// The repository that the action names. `Some(None)` is the default repository.
    pub const fn repository(&self) -> Option<Option<&Name>> {
        match self {
            Self::Backup { repository }
            | Self::Prune { repository }
            | Self::Verify { repository }
            | Self::Sync { repository, .. }
            | Self::ControlPlaneBackup { repository, .. } => Some(repository.as_ref()),
            _ => None,
        }
    }

    /// The permissions that a user would need to perform the action by hand.
    pub const fn permissions(&self) -> &'static [(Verb, AccessKind)] {
        use AccessKind::{Backups, Keys, Receivers, Repositories, Secrets, Vms};
        use Verb::{Connect, Delete, Reveal, Write};
        match self {
            Self::Backup { .. } => &[(Write, Backups)],
            Self::Snapshot { .. } => &[(Write, Vms), (Delete, Vms)],
            Self::Start | Self::Stop | Self::Restart => &[(Write, Vms)],
            Self::Command { .. } => &[(Connect, Vms)],
            Self::BootTest { .. } => &[(Connect, Backups), (Write, Vms)],
            // Like an alert receiver, a webhook can reach the members' internal network.
            Self::Webhook { secret: None, .. } => &[(Write, Receivers)],
            Self::Webhook { .. } => &[(Write, Receivers), (Reveal, Secrets)],
            Self::Prune { .. } | Self::Verify { .. } | Self::Sync { .. } => {
                &[(Write, Repositories)]
            }
            Self::ControlPlaneBackup { .. } => &[(Write, Repositories), (Reveal, Keys)],
        }
    }

    const fn uses_repository(&self) -> bool {
        self.repository().is_some() || matches!(self, Self::BootTest { .. })
    }
}

impl ScheduleSettings {
    /// Creates settings in UTC with the default policies.
    pub fn new(cron: &str, action: ScheduleAction, selector: Option<Labels>) -> Self {
        Self {
            cron: cron.to_owned(),
            time_zone: utc(),
            action,
            selector,
            paused: false,
            timeout_s: None,
            retries: 0,
            retry_delay_s: one_minute_s(),
            jitter_s: 0,
            overlap: OverlapPolicy::default(),
            missed: None,
        }
    }

    /// Parses the expression and time zone.
    ///
    /// # Errors
    /// See [`CronTimes::parse`].
    pub fn times(&self) -> Result<CronTimes, CronError> {
        CronTimes::parse(&self.cron, &self.time_zone)
    }

    pub fn selects(&self, labels: &Labels) -> bool {
        self.selector.as_ref().is_some_and(|it| it.first_missing_in(labels).is_none())
    }

    pub fn timeout(&self) -> Millis {
        let default_s = if self.action.uses_repository() { 86_400 } else { 900 };
        Millis(u64::from(self.timeout_s.unwrap_or(default_s)) * 1000)
    }

    /// A late backup is better than none, but a late shutdown or command can do harm.
    pub fn missed_policy(&self) -> MissedRunPolicy {
        let is_snapshot = matches!(self.action, ScheduleAction::Snapshot { .. });
        self.missed.unwrap_or(match is_snapshot || self.action.uses_repository() {
            true => MissedRunPolicy::RunLatest,
            false => MissedRunPolicy::Skip,
        })
    }

    /// Lists the invalid settings. The result depends on the time zone database.
    pub fn errors(&self) -> Vec<SpecError> {
        let mut errors = self.breaches();
        let mut push = |field: &str, message: String| {
            errors.push(SpecError::new(field, message));
        };
        if let Err(error) = self.times() {
            push(error.setting(), error.to_string());
        }
        let action = &self.action;
        let on_vms = action.runs_on_agent() || matches!(action, ScheduleAction::BootTest { .. });
        if on_vms != self.selector.is_some() {
            let rule = if on_vms { "is required" } else { "cannot be set" };
            push("selector", format!("{rule} for the action {action}"));
        }
        if let ScheduleAction::Command { command } = action {
            let text = command.join(" ");
            if text.trim().is_empty() || text.len() > TEXT_LEN_MAX || text.contains('\0') {
                push("action/command", format!("must total 1 to {TEXT_LEN_MAX} bytes of text"));
            }
        }
        errors
    }
}
