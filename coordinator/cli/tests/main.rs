//! Integration tests of the `synod` binary. They form one test binary, since each additional one would
//! compile and link the shared code again.

mod bench;
mod cert;
mod cli;
mod console;
mod database;
mod monitoring;
mod progress;
mod reflection;
mod resource_exhaustion;
mod restore;
mod security;
mod shell;
mod signals;
mod upgrade;
