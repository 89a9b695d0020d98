//! A log of the last simulation events. It is enabled only when a failed case is rerun.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of lines in the simulation's event trace. The oldest lines are dropped first.
const LINES_MAX: usize = 60;

#[derive(Debug, Clone, Default)]
pub struct TraceLog {
    lines: Option<VecDeque<String>>,
}

impl TraceLog {
    pub fn enabled() -> Self {
        Self { lines: Some(VecDeque::new()) }
    }

    pub fn record(&mut self, now: Duration, line: impl FnOnce() -> String) {
        let Some(lines) = &mut self.lines else { return };
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(format!("{:>11.6}  {}", now.as_secs_f64(), line()));
    }

    pub fn into_lines(self) -> Vec<String> {
        self.lines.unwrap_or_default().into()
    }
}
