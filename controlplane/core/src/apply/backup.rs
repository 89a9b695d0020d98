//! Applies commands for backups, repositories, restores and schedules.

mod catalog;
mod repository;
mod restore;
mod schedule;
