//! Integration tests, in one binary so that they link once.

mod defrag;
mod large_collections;
mod limits;
mod redis_differential;
mod renames;
mod slices;
