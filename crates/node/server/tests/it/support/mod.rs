//! Clusters of child processes, and a real Redis to compare them with.

pub mod admin;
pub mod process;
pub mod redis;

pub use consort_testing::client::{self, request, request_of};
pub use consort_testing::{Client, LIMIT, eventually};
pub use process::Cluster;
