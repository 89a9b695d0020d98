//! VM backups, repositories, restores and schedules.

pub mod catalog;
pub mod files;
pub mod maintenance;
pub mod repository;
pub mod restore;
pub mod schedule;
pub mod view;
