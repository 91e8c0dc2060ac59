//! Runs `examples/shop`, in Rust or in the SDKs' languages.

pub mod deployment;
pub mod kills;
pub mod transcript;
