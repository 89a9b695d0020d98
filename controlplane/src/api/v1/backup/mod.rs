//! Routes for backups, repositories, restores and schedules.

