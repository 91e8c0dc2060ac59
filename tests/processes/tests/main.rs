//! Tests with real processes on real disks, in one program: each further program would link its own copy of the
//! libraries.

mod bad_input;
mod cli;
mod crashes;
mod disks;
mod faults;
mod in_doubt;
mod ledger;
mod load;
mod locks;
mod members;
mod operator;
mod outbox;
mod standstill;
