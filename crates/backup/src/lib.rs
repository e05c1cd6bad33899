//! Backups: their format, the stores that hold them, and restoring them into a cluster.
