//! Tests with real processes and real disks. They form one binary, because each additional binary would link
//! its own copy of the libraries.

mod bad_input;
mod cli;
mod cli_client;
mod coordinator_outages;
mod crashes;
mod disks;
mod failover;
mod faults;
mod history;
mod in_doubt;
mod ledger;
mod liveness;
mod load;
mod lock_command;
mod locks;
mod lost_initiator;
mod members;
mod metrics;
mod operator;
mod outbox;
mod security;
