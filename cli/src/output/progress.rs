//! Progress on stderr: a spinner on a terminal, and rate-limited lines otherwise.

use std::io::{self, Write as _};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::sanitize::one_line;

/// Displays progress until dropped. Can be shared between threads.
#[derive(Debug)]
pub(crate) struct Progress {
    spinner: ProgressBar,
    last_line: Mutex<Option<ProgressLine>>,
}

#[derive(Debug)]
struct ProgressLine {
    phase: String,
    detail: String,
    at: Instant,
}

const SPINNER_INTERVAL: Duration = Duration::from_millis(120);
/// If stderr is not a terminal, progress is printed as plain lines. This is the minimum time
/// between two lines about the same activity, such as an upload.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

impl Progress {
    pub(crate) fn start() -> Self {
        let style = ProgressStyle::with_template("{spinner} {elapsed:>3} {wide_msg}");
        let spinner = ProgressBar::new_spinner().with_style(style.expect("the template is valid"));
        spinner.enable_steady_tick(SPINNER_INTERVAL);
        Self { spinner, last_line: Mutex::default() }
    }

    /// Displays the command's current step, such as uploading. `detail`, such as a byte count, may
    /// be empty.
    pub(crate) fn set(&self, phase: impl Into<String>, detail: impl Into<String>) {
        let line = ProgressLine { phase: phase.into(), detail: detail.into(), at: Instant::now() };
        let separator = if line.detail.is_empty() { "" } else { ": " };
        let text = one_line(&format!("{}{separator}{}", line.phase, line.detail));
        let mut last = self.last_line.lock().unwrap_or_else(PoisonError::into_inner);
        if self.spinner.is_hidden() && last.as_ref().is_none_or(|last| line.is_due_after(last)) {
            let _ = writeln!(io::stderr(), "{text}");
            *last = Some(line);
        }
        self.spinner.set_message(text);
    }
}

impl ProgressLine {
    fn is_due_after(&self, last: &Self) -> bool {
        self.phase != last.phase
            || (self.detail != last.detail && self.at - last.at >= LINE_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_phase_prints_immediately_and_details_are_rate_limited() {
        let start = Instant::now();
        let line = |phase: &str, detail: &str, seconds| ProgressLine {
            phase: phase.into(),
            detail: detail.into(),
            at: start + Duration::from_secs(seconds),
        };
        let last = line("uploading", "1 of 9", 0);
        assert!(line("storing", "", 1).is_due_after(&last));
        assert!(!line("uploading", "2 of 9", 1).is_due_after(&last));
        assert!(line("uploading", "2 of 9", 5).is_due_after(&last));
        assert!(!line("uploading", "1 of 9", 5).is_due_after(&last));
    }

    #[test]
    fn message_is_sanitized() {
        let progress = Progress::start();
        progress.set("create-vm web1", "fetching\x1b[2J");
        assert_eq!(progress.spinner.message(), "create-vm web1: fetching\\x1b[2J");
    }
}
