//! Integration tests, in one binary so that they link once.

mod backup;
mod clients;
mod local_cluster;
mod lost_quorum;
mod memory;
mod reference;
mod releases;
mod verify;
