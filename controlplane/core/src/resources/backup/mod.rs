//! The data model of backups, repositories and schedules.

