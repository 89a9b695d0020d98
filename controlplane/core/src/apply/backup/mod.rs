//! Applies commands for backups, repositories, restores and schedules.

mod restore;
mod catalog;
mod repository;
mod schedule;
