//! Raft tests. `group` runs a few replicas on a perfect network, for scenarios that test single rules;
//! `simulator` injects seeded faults and checks oracles.

mod elections;
mod group;
mod leases;
mod membership;
mod primary;
mod promises;
mod reading;
mod simulator;
mod writing;
