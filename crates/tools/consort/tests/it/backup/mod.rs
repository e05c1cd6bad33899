//! Backups of real clusters, made and read with the command line.
#![allow(clippy::disallowed_methods)]

mod create;
mod encrypted;
mod feeds;
mod follow;
mod incarnations;
mod large_collections;
mod recorded;
mod redis_files;
mod regions;
mod restore;
mod resumption;
mod save;
mod support;
mod survival;
mod users;
