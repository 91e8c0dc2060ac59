//! Integration tests of this package's public API. They form one test binary, since each additional one would
//! compile and link the shared code again.

mod cluster;
mod log_append;
mod log_checkpoints;
mod log_corruption;
mod log_crash;
mod log_directory;
mod log_format;
mod log_storage;
mod log_support;
mod services;
