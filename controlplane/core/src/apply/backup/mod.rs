//! Applies commands for backups, repositories, restores and schedules.

