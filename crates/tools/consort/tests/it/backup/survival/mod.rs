//! Longer tests: backups while nodes die, and backups in S3.

mod nodes;
mod restore;
mod s3;
#[cfg(target_os = "linux")]
mod size;
