//! Consistency checks of the repository. They only read files and link none of Synod's crates, so they build in seconds.

mod documents;
mod failure_modes;
mod guides;
mod mutations;
mod support;
mod test_binaries;
