//! The data model of backups, repositories and schedules.

pub mod catalog;
pub mod repository;
pub mod restore;
pub mod schedule;
