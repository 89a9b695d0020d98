//! The kinds of objects in the replicated state.

pub mod cluster;
pub mod event;
pub mod host;
pub mod image;
pub mod member;
pub mod operation;
pub mod restore;
pub mod token;
pub mod user;
pub mod vm;
