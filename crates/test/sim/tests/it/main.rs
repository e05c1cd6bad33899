//! Integration tests, in one binary so that they link once.

mod folders;
mod moves;
mod planted;
mod recovery;
mod round_trips;
mod scenarios;
mod scrub;
mod seeds;

#[global_allocator]
static ALLOCATOR: consort_testing::CountingAllocator = consort_testing::CountingAllocator;
