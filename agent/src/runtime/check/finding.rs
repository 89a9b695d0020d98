//! One line of the output of `novacron-agent check`.

use std::fmt;

/// The result of one check.
#[derive(Debug)]
pub struct HostFinding {
    pub status: CheckStatus,
    subject: &'static str,
    detail: String,
}

/// Severity of a [`HostFinding`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckStatus {
    Passed,
    /// VMs can run, but slowly or without some feature.
    Warning,
    /// The host cannot work as configured.
    Failed,
}

impl HostFinding {
    /// Reports an error in `result` as a failure, followed by `hint`.
    pub(super) fn require(
        subject: &'static str,
        result: Result<impl fmt::Display, impl fmt::Display>,
        hint: &str,
    ) -> Self {
        let (status, detail) = match result {
            Ok(detail) => (CheckStatus::Passed, detail.to_string()),
            Err(error) => (CheckStatus::Failed, format!("{error}; {hint}")),
        };
        Self { status, subject, detail }
    }

    /// Reports an error in `result` as a warning, followed by `hint`.
    pub(super) fn recommend(
        subject: &'static str,
        result: Result<impl fmt::Display, impl fmt::Display>,
        hint: &str,
    ) -> Self {
        let status = if result.is_ok() { CheckStatus::Passed } else { CheckStatus::Warning };
        Self { status, ..Self::require(subject, result, hint) }
    }
}

impl fmt::Display for HostFinding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = match self.status {
            CheckStatus::Passed => "ok",
            CheckStatus::Warning => "warn",
            CheckStatus::Failed => "FAIL",
        };
        write!(formatter, "{status:<5} {:<9} {}", self.subject, self.detail)
    }
}
