//! Integration tests, in one binary so that they link once.

mod limits;
mod redis_differential;
mod renames;
