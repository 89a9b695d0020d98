//! Errors that the validation of a spec finds.

use std::fmt::Display;

/// A validation error of one spec field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecError {
    /// Path of the field, such as `networks/0/vlan`.
    pub field: String,
    pub message: String,
}

impl SpecError {
    pub fn new(field: impl Display, message: impl Into<String>) -> Self {
        Self { field: field.to_string(), message: message.into() }
    }

    /// Makes the path start at the object or list that has this one as `parent`.
    #[must_use]
    pub fn within(self, parent: impl Display) -> Self {
        Self { field: format!("{parent}/{}", self.field), ..self }
    }
}
