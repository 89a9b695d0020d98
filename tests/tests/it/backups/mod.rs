//! Backups, restores and schedules.

mod control_plane;
