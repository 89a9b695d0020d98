//! VM backups, repositories and restores.

pub mod catalog;
pub mod files;
pub mod keys;
pub mod maintenance;
pub mod objects;
pub mod repository;
pub mod restore;
