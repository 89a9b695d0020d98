//! Commands for backups, repositories and schedules.

