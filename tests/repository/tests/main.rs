//! Consistency checks of the repository. They only read files and link none of Synod's crates, so they build in seconds.

mod generated;
mod planted;
mod programs;
mod traps;
