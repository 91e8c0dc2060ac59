//! Tests of the encodings and conversions, in one test binary.

mod fixture;
mod frames;
mod golden;
mod ids;
mod malformed;
mod packed;
mod rejections;
mod rejections_messages;
mod rejections_unary;
mod roundtrip;
mod strategies;
