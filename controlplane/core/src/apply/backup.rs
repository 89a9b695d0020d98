//! Applies commands for backups, repositories, restores and schedules.

mod catalog;
mod keys;
mod repository;
mod restore;
mod schedule;
