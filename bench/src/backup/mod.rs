//! Backup and restore benchmarks.

