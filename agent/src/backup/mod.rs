//! Backups and restores of this host's VMs.

