//! Integration tests, in one binary so that they link once.

mod anomalies;
mod brute_force;
mod corpora;
mod json_lines;
mod long;
mod planted;
mod reference_checkers;
mod rollbacks;
