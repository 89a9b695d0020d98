//! Backups, restores and schedules.

mod capture;
mod catalog;
mod choices;
mod control_plane;
mod copies;
mod disaster;
mod files;
mod releases;
mod repository;
mod restore;
mod schedules;
mod stolen_host;
pub(crate) mod support;
