//! Operations that span several requests or nodes, run as tasks on a worker.

pub mod acl;
pub mod admit;
pub mod backup;
pub mod catalogue;
pub mod configuration;
pub mod dry_run;
pub mod error;
pub mod export;
pub mod feed;
pub mod force_failover;
mod import;
pub mod keyspace_move;
pub mod load;
pub mod lost_writes;
pub mod migrate;
pub mod prefix_scan;
pub mod prefixes;
pub mod recover;
pub mod reservation;
pub mod save;
pub mod session_token;
pub mod upgrade;
