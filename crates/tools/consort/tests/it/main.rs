//! Integration tests, in one binary so that they link once.

mod backup;
mod clients;
mod deployed;
mod former_copies;
mod growth;
mod history;
mod local_cluster;
mod lost_quorum;
mod lost_regions;
mod memory;
mod reference;
mod releases;
mod status;
mod verify;
