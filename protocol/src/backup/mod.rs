//! VM backups, repositories, restores and schedules.

