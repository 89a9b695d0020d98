//! Routes for backups, repositories, restores and schedules.

pub(super) mod catalog;
mod files;
pub(super) mod repository;
pub(super) mod restore;
pub(super) mod schedule;
