//! VM backups, repositories, restores and schedules.

pub mod restore;
pub mod catalog;
pub mod files;
pub mod view;
pub mod maintenance;
pub mod repository;
pub mod schedule;
