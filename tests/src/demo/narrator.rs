//! Demo output: one line per step with its duration, and command output in between.
//!
//! On a terminal the current step shows a running timer. Otherwise only finished steps are printed.

use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::lab::interrupt;

/// Prints the demo's progress to stdout.
#[derive(Debug)]
pub struct Narrator {
    is_terminal: bool,
    step: Option<Step>,
    /// Whether a table was printed last and needs a blank line after it.
    is_after_table: bool,
}

/// The demo step in progress.
#[derive(Debug)]
struct Step {
    label: String,
    started: Instant,
    ticker: Option<(Sender<String>, JoinHandle<()>)>,
}

impl Default for Narrator {
    fn default() -> Self {
        Self::new()
    }
}

impl Narrator {
    pub fn new() -> Self {
        Self { is_terminal: io::stdout().is_terminal(), step: None, is_after_table: false }
    }

    pub fn title(&mut self, text: &str) {
        self.print(&format!("\n{} {text}\n", self.strong("NovaCron")));
    }

    pub fn note(&mut self, text: &str) {
        self.print(&format!("  ! {text}\n"));
    }

    /// Starts a demo step named `label`. On a terminal, the text `doing` is shown while the step
    /// runs.
    pub fn step(&mut self, label: &str, doing: &str) {
        let started = Instant::now();
        let ticker = self.is_terminal.then(|| {
            let (doing_tx, doing_rx) = mpsc::channel();
            let (label, doing) = (label.to_owned(), doing.to_owned());
            (doing_tx, thread::spawn(move || tick(&label, doing, started, &doing_rx)))
        });
        self.step = Some(Step { label: label.to_owned(), started, ticker });
    }

    /// Replaces the status text that is shown while the current demo step runs.
    pub fn progress(&mut self, doing: &str) {
        if let Some(Step { ticker: Some((doing_tx, _)), .. }) = &self.step {
            // The result can be ignored: the receiving thread, which redraws the progress line,
            // runs until the demo step ends.
            let _ = doing_tx.send(doing.to_owned());
        }
    }

    /// Finishes the current demo step and prints `summary` with the step's duration.
    pub fn done(&mut self, summary: &str) {
        let Some(step) = self.step.take() else { return };
        let took = self.faint(&format!("{:.1} s", step.started.elapsed().as_secs_f64()));
        let label = step.label.clone();
        step.end();
        if std::mem::take(&mut self.is_after_table) {
            self.print("");
        }
        let mark = if self.is_terminal { "\x1b[32m✓\x1b[0m" } else { "✓" };
        self.print(&format!("  {mark} {label:<10} {summary}  {took}"));
    }

    /// Prints a command and its output.
    pub fn shows(&mut self, command: &str, response: &str) {
        self.print(&format!("\n    {}", self.strong(&format!("$ {command}"))));
        for line in response.trim_end().lines() {
            self.print(&format!("    {line}"));
        }
        self.is_after_table = true;
    }

    pub fn closing(&mut self, text: &str) {
        self.print(&format!("\n{text}\n"));
    }

    fn strong(&self, text: &str) -> String {
        if self.is_terminal { format!("\x1b[1m{text}\x1b[0m") } else { text.to_owned() }
    }

    fn faint(&self, text: &str) -> String {
        if self.is_terminal { format!("\x1b[2m{text}\x1b[0m") } else { text.to_owned() }
    }

    fn print(&self, text: &str) {
        let mut out = io::stdout().lock();
        // Keep running if stdout is closed.
        let _ = writeln!(out, "{text}").and_then(|()| out.flush());
    }
}

impl Step {
    fn end(self) {
        if let Some((doing_tx, ticker)) = self.ticker {
            drop(doing_tx);
            let _ = ticker.join();
        }
    }
}

impl Drop for Narrator {
    /// Prints a failure mark for the unfinished demo step, if there is one.
    fn drop(&mut self) {
        if let Some(step) = self.step.take() {
            let label = step.label.clone();
            step.end();
            if !interrupt::is_interrupted() {
                self.print(&format!("  ✗ {label}"));
            }
        }
    }
}

fn tick(label: &str, mut doing: String, started: Instant, doing_rx: &mpsc::Receiver<String>) {
    let mut out = io::stdout();
    loop {
        let seconds = started.elapsed().as_secs_f64();
        let line = format!("\r\x1b[K  · {label:<10} {doing}  \x1b[2m{seconds:.1} s\x1b[0m");
        let _ = write!(out, "{line}").and_then(|()| out.flush());
        match doing_rx.recv_timeout(TICK) {
            Ok(next) => doing = next,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    let _ = write!(out, "\r\x1b[K").and_then(|()| out.flush());
}

/// Interval at which the elapsed time of the current demo step is redrawn.
const TICK: Duration = Duration::from_millis(100);
