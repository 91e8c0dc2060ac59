//! Tests of the encodings and conversions, in one test binary.

mod fixture;
mod frames;
mod golden;
mod ids;
mod malformed;
mod packed;
mod refusals;
mod refusals_messages;
mod refusals_unary;
mod roundtrip;
mod strategies;
