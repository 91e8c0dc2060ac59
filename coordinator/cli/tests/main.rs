//! All tests of the program `synod`. They are one program, since each further program would compile and link its own
//! copies of the shared code.

mod bench;
mod cli;
mod reflection;
mod restore;
mod shortages;
#[allow(dead_code, reason = "the coordinator's own tests use the rest")]
#[path = "../../tests/support/mod.rs"]
mod support;
mod upgrade;
