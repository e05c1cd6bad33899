//! Integration tests, in one binary so that they link once.

mod common;
mod noise;
mod reference_codec;
mod requests;
mod values;
