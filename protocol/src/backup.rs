//! VM backups, repositories and restores.

pub mod catalog;
pub mod files;
pub mod maintenance;
pub mod repository;
pub mod restore;
