//! Runs real, unmodified Redis clients against a three-node `consort dev` cluster: redis-py, ioredis, the
//! `redis` crate, redis-cli and redis-benchmark.
//!
//! The scripts are in the repository's `clients/` folder. Their libraries are installed with pip and npm into
//! the target folder, once per set of versions. If a tool is missing or installation fails, the test prints a
//! notice and passes; with `CONSORT_REQUIRE_CLIENTS=1`, which `.ci/full` sets, it fails instead.
#![allow(clippy::disallowed_methods)]

pub mod cluster;
pub mod moves;
mod node;
mod python;
mod redis_crate;
mod redis_tools;
mod setup;
pub mod tools;
