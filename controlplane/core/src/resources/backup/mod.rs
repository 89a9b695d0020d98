//! The data model of backups, repositories and schedules.

pub mod restore;
pub mod catalog;
pub mod repository;
pub mod schedule;
