//! Tests of the simulator, its scripts and its checkers. They share one binary because each additional binary would
//! compile its own copies of the cores.

mod bank;
mod directories;
mod disk_faults;
mod explore_paxos;
mod explore_transaction;
mod messages;
mod partitions;
mod plans;
mod random;
mod read_bound;
mod reordering;
mod scenarios;
mod scripted;
mod sim_cli;
mod slow_machines;
mod steps;
mod transactions;
