//! Command output as tables, JSON or YAML.
//!
//! Results go to stdout; progress, notes and errors go to stderr. JSON and YAML contain the raw API
//! response, so they include fields that this release does not know.

pub(crate) mod age;
pub(crate) mod progress;
pub(crate) mod sparkline;
pub(crate) mod table;
pub(crate) mod yaml;

use std::io::{self, IsTerminal as _, Write as _};

use serde_json::Value;

use crate::error::{CliError, CliResult};
use table::{Colour, Fields, Table, Tone};

/// Output format selected with `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    Table,
    Json,
    Yaml,
}

/// Output format, colour mode and destination of a command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) format: OutputFormat,
    pub(crate) colour: Colour,
    pub(crate) sink: Sink,
}

/// Destination of command output.
#[derive(Debug)]
pub(crate) enum Sink {
    Stdout,
    #[cfg(test)]
    Memory(std::cell::RefCell<Vec<u8>>),
}

impl Output {
    /// Writes to stdout, in colour if it is a terminal and `NO_COLOR` is unset.
    pub(crate) fn to_stdout(format: OutputFormat) -> Self {
        Self { format, colour: colour_for(io::stdout().is_terminal()), sink: Sink::Stdout }
    }

    /// Prints `value` if `--output` is JSON or YAML. Otherwise prints the human-readable text that
    /// `render` returns.
    pub(crate) fn show(
        &self,
        value: &Value,
        render: impl FnOnce() -> CliResult<String>,
    ) -> CliResult {
        match self.format {
            OutputFormat::Table => self.text(&render()?),
            OutputFormat::Json => self.text(&format!("{value:#}\n")),
            OutputFormat::Yaml => self.text(&yaml::to_yaml(value)),
        }
    }

    /// Prints `value` if `--output` is JSON or YAML. Otherwise prints the human-readable `text`.
    pub(crate) fn print(&self, value: &Value, text: String) -> CliResult {
        self.show(value, || Ok(text))
    }

    /// Prints one item of streamed output. Depending on `--output`, the item is a JSON line, a YAML
    /// document or the text that `render` returns.
    pub(crate) fn item(&self, value: &Value, render: impl FnOnce() -> String) -> CliResult {
        match self.format {
            OutputFormat::Table => self.text(&render()),
            OutputFormat::Json => self.text(&format!("{value}\n")),
            OutputFormat::Yaml => self.text(&format!("---\n{}", yaml::to_yaml(value))),
        }
    }

    /// Prints text and flushes, so that streamed output appears immediately.
    pub(crate) fn text(&self, text: &str) -> CliResult {
        self.bytes(text.as_bytes())
    }

    pub(crate) fn bytes(&self, bytes: &[u8]) -> CliResult {
        match &self.sink {
            Sink::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(bytes)?;
                stdout.flush()?;
            }
            #[cfg(test)]
            Sink::Memory(memory) => memory.borrow_mut().extend_from_slice(bytes),
        }
        Ok(())
    }

    /// Renders a table. If it has no rows, prints `when_empty` to stderr instead.
    pub(crate) fn table_or(&self, table: &Table, when_empty: &str) -> String {
        if table.is_empty() {
            note(when_empty);
            return String::new();
        }
        table.render(self.colour)
    }

    pub(crate) fn fields(&self, fields: &Fields) -> String {
        fields.render(self.colour)
    }
}

/// Prints an informational line to stderr.
pub(crate) fn note(text: &str) {
    let label = Tone::Dim.paint("note:", colour_for(io::stderr().is_terminal()));
    // A failure to write to stderr cannot be reported.
    let _ = writeln!(io::stderr(), "{label} {}", crate::sanitize::one_line(text));
}

/// Prints each warning to stderr.
pub(crate) fn warn(warnings: impl IntoIterator<Item: AsRef<str>>) {
    let label = Tone::Warn.paint("warning:", colour_for(io::stderr().is_terminal()));
    for text in warnings {
        // A failure to write to stderr cannot be reported.
        let _ = writeln!(io::stderr(), "{label} {}", crate::sanitize::one_line(text.as_ref()));
    }
}

/// Prints an error to stderr.
pub(crate) fn print_error(failure: &CliError) {
    let colour = colour_for(io::stderr().is_terminal());
    let label = |label: &str| match label {
        "error:" => Tone::Bad.paint(label, colour),
        _ => Tone::Warn.paint(label, colour),
    };
    if let Some(text) = failure.render(label) {
        let _ = io::stderr().write_all(text.as_bytes());
    }
}

fn colour_for(is_terminal: bool) -> Colour {
    let unwanted = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
        || std::env::var_os("TERM").is_some_and(|value| value == "dumb");
    if is_terminal && !unwanted { Colour::Ansi } else { Colour::Never }
}
