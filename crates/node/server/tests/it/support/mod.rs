//! Clusters of child processes, and a real Redis to compare them with.

pub mod admin;
pub mod process;
pub mod redis;
mod versions;

pub use consort_testing::client::{self, request, request_of};
pub use consort_testing::{Client, Cluster, LIMIT, Node, eventually};
pub use versions::{start_at_version, start_unfinalized};
