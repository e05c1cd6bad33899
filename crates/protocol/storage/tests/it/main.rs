//! Integration tests, in one binary so that they link once.

mod crash;
mod damage;
mod fixtures;
mod journal;
mod log;
mod scrub;
