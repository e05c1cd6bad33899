//! State that a node's threads share.

pub mod acl;
pub mod availability;
pub mod clients;
pub mod cluster_view;
pub(crate) mod copies;
pub mod functions;
pub mod link_faults;
pub(crate) mod monitor;
pub(crate) mod publish;
pub mod pubsub;
pub mod replication_lag;
pub mod scripts;
pub mod session;
pub mod tracking;
