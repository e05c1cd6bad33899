//! Tests of the command line, its tools, the manual and earlier releases, in one program so that they link
//! once.

mod backup;
mod clients;
mod deployed;
mod former_copies;
mod forming;
mod history;
mod home_region;
mod local_cluster;
mod lost_quorum;
mod lost_regions;
mod memory;
mod protected_mode;
mod redis_server;
mod reference;
mod releases;
mod status;
mod verify;

use consort_testing::{binary, command};
