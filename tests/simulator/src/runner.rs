//! Runs test cases and shrinks those that fail.

pub mod batch;
pub mod run;
pub mod shrink;
