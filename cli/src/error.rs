//! User-facing errors: a cause, optional field errors and a hint.

use std::io;
use std::path::Path;

/// Result of a command or one of its steps.
pub(crate) type CliResult<T = ()> = Result<T, CliError>;

/// The error type of all commands.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
pub(crate) struct CliError {
    cause: String,
    /// Invalid request fields, each with its message.
    fields: Vec<(String, String)>,
    hint: Option<String>,
    kind: Reporting,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reporting {
    Message,
    /// The command already printed the problem; only the exit code is set.
    Silent(u8),
    /// The reader closed stdout, as `head` does. Exits with status 0.
    BrokenPipe,
}

impl CliError {
    pub(crate) fn new(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), fields: Vec::new(), hint: None, kind: Reporting::Message }
    }

    /// Creates an error that exits with status 1 without printing a message.
    pub(crate) fn silent() -> Self {
        Self::exit_with(1)
    }

    /// Creates an error that exits with `status` without printing a message.
    pub(crate) fn exit_with(status: u8) -> Self {
        Self { kind: Reporting::Silent(status), ..Self::new("") }
    }

    pub(crate) fn unreadable(path: &Path, error: &io::Error) -> Self {
        Self::new(format!("cannot read {}: {error}", path.display()))
    }

    /// Prefixes the error message with the action that failed.
    #[must_use]
    pub(crate) fn context(self, action: &str) -> Self {
        Self { cause: format!("{action}: {}", self.cause), ..self }
    }

    #[must_use]
    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    #[must_use]
    pub(crate) fn fields(self, fields: Vec<(String, String)>) -> Self {
        Self { fields, ..self }
    }

    pub(crate) fn hint_text(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match self.kind {
            Reporting::Message => 1,
            Reporting::Silent(status) => status,
            Reporting::BrokenPipe => 0,
        }
    }

    /// Returns the text for stderr, or `None` for silent errors.
    pub(crate) fn render(&self, styled: impl Fn(&str) -> String) -> Option<String> {
        if self.kind != Reporting::Message {
            return None;
        }
        let mut text = format!("{} {}\n", styled("error:"), one_line(&self.cause));
        for (field, message) in &self.fields {
            text.push_str(&format!("  {}: {}\n", one_line(field), one_line(message)));
        }
        if let Some(hint) = &self.hint {
            text.push_str(&format!("{} {}\n", styled("hint:"), one_line(hint)));
        }
        Some(text)
    }
}

/// Trims the text and escapes terminal control characters.
fn one_line(text: &str) -> String {
    crate::sanitize::one_line(text.trim())
}

impl From<novacron_manifest::ManifestError> for CliError {
    fn from(error: novacron_manifest::ManifestError) -> Self {
        Self::new(error.to_string())
    }
}

/// Converts an error from writing to stdout. Do not use this conversion for file errors, whose
/// message should include the path.
impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self { kind: Reporting::BrokenPipe, ..Self::new("") },
            _ => Self::new(format!("cannot write the output: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_renders_cause_fields_and_hint() {
        let failure = CliError::new("the request is not valid\n")
            .fields(vec![
                ("spec.memory".into(), "must be 16 MiB to 16 TiB, not 1 B".into()),
                ("name".into(), "a name needs\nat least one character".into()),
            ])
            .hint("see `novacron vm create --help`");
        insta::assert_snapshot!(failure.render(str::to_owned).unwrap(), @r"
        error: the request is not valid
          spec.memory: must be 16 MiB to 16 TiB, not 1 B
          name: a name needs at least one character
        hint: see `novacron vm create --help`
        ");
    }

    #[test]
    fn control_characters_in_a_cause_are_escaped() {
        let text = CliError::new("\x1b]0;owned\x07").render(str::to_owned).unwrap();
        assert!(!text.contains('\x1b') && !text.contains('\x07'), "{text:?}");
    }

    #[test]
    fn broken_pipe_exits_successfully() {
        let failure = CliError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!((failure.exit_code(), failure.render(str::to_owned)), (0, None));
    }
}
