//! Errors that the validation of a spec finds.

/// A validation error of one spec field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecError {
    /// Path of the field, such as `networks/0/vlan`.
    pub field: String,
    pub message: String,
}
