//! The program `synod`: its command line. Each verb has a file, or shares one with its like. Data goes to stdout,
//! everything else to stderr.
//!
//! `coordinator/README.md` lists the verbs, exit codes, JSON fields and configuration keys. All of them are stable.
//!
//! The trace's filter comes from `--trace`, else from the environment variable `SYNOD_TRACE`, else from the key
//! `trace`. The default is `info` for `start`, and `warn` for the other verbs.
//!
//! Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.

#![forbid(unsafe_code)]
// `println!` waits for a slow reader, and panics if the reader has gone: see `synod_coordinator::stderr`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod answers;
mod bench;
mod client;
mod clock;
mod completions;
mod config;
mod databases;
mod dev;
mod dump;
mod exit;
mod inbox;
mod locks;
mod member;
mod outbox;
mod output;
mod records;
mod restore;
mod service;
mod start;
mod status;
mod tally;
mod trace;
mod txn;

use clap::{Parser, Subcommand};
use exit::Failure;
use std::process::ExitCode;
use synod_coordinator::connection_limit;
use synod_coordinator::stderr;
use trace::init_trace;

/// Each decision makes many small, short-lived allocations on one thread: with the system's allocator, they take a
/// sixth of a leader's time. `no_thp` builds without huge pages: where the kernel gives them on request, clearing them
/// took a tenth.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A distributed transaction coordinator: one outcome for every global transaction, whatever crashes.
#[derive(Debug, Parser)]
#[command(name = "synod", version, about)]
struct Cli {
    /// Filter of the trace on stderr, such as `info` or `synod_coordinator=debug` [env: SYNOD_TRACE].
    #[arg(long, global = true, value_name = "FILTER")]
    trace: Option<String>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run three replicas in this process, for development.
    Dev(dev::Args),
    /// Run one replica.
    Start(start::Args),
    /// Show the status of every replica.
    Status(client::Asked),
    /// Put load on a cluster, and measure it.
    Bench(bench::Args),
    /// Look at transactions, and resolve them by hand.
    #[command(subcommand)]
    Txn(txn::Verb),
    /// Confirm the replicas' clocks, if the coordinator does not trust them.
    #[command(subcommand)]
    Clock(clock::Verb),
    /// Change the coordinator's replicas: add, replace, remove or readmit one.
    #[command(subcommand)]
    Member(member::Verb),
    /// Show what operators did to the coordinator and why, the latest first.
    Records(records::Args),
    /// Write the whole state to a file, while the cluster goes on.
    Backup(restore::Backup),
    /// Go on from a backup after a majority of the replicas was lost.
    #[command(subcommand)]
    Restore(restore::Verb),
    /// Run a command while a lock is held, or look at locks.
    Lock(locks::Lock),
    /// Run a command in one place at a time, and let others see where.
    Elect(locks::Elect),
    /// See who holds leases.
    #[command(subcommand)]
    Lease(locks::Lease),
    /// Read, change and watch small values.
    #[command(subcommand)]
    Value(locks::ValueVerb),
    #[command(hide = true)]
    RunChild(locks::RunChild),
    /// Show what a stopped replica's data directory holds, without touching it.
    Dump(dump::Args),
    /// Look at a service's messages, and settle its dead letters.
    #[command(subcommand)]
    Outbox(outbox::Verb),
    /// See which outboxes deliver to a service, and forget one that is gone for good.
    #[command(subcommand)]
    Inbox(inbox::Verb),
    /// Write a script that completes this command line.
    Completions(completions::Args),
}

/// Parses the arguments, runs the verb, and says why it failed.
fn main() -> ExitCode {
    // clap prints its own usage errors, and ends with 2, which is `Exit::Usage`.
    let cli = Cli::parse();
    let _finish = stderr::Finish;
    std::panic::set_hook(Box::new(trace::on_panic));
    // Not for a command that runs under a lock: it would inherit the raised limit.
    if !matches!(cli.verb, Verb::Lock(_) | Verb::Elect(_) | Verb::RunChild(_)) {
        connection_limit::raise_limit();
    }
    let trace = cli.trace.or_else(|| std::env::var("SYNOD_TRACE").ok());
    match run(cli.verb, trace.as_deref()) {
        Ok(exit) => exit,
        Err(Failure { exit, text }) => {
            stderr::say(&format!("synod: {text}"));
            exit.into()
        }
    }
}

fn run(verb: Verb, trace: Option<&str>) -> Result<ExitCode, Failure> {
    // For `start`, the configuration may set the trace's filter.
    if !matches!(verb, Verb::Start(_)) {
        init_trace(trace.unwrap_or("warn"))?;
    }
    let exit = match verb {
        Verb::Lock(args) => return locks::lock(args),
        Verb::Elect(args) => return locks::elect(&args),
        Verb::RunChild(args) => return Err(locks::run_child(&args)),
        Verb::Lease(verb) => locks::lease(verb),
        Verb::Value(verb) => locks::value(verb),
        Verb::Start(args) => start::run(args, trace),
        Verb::Dev(args) => dev::run(&args),
        Verb::Status(args) => status::run(&args),
        Verb::Bench(args) => bench::run(&args),
        Verb::Txn(verb) => txn::run(verb),
        Verb::Clock(verb) => clock::run(verb),
        Verb::Backup(args) => restore::backup(&args),
        Verb::Restore(verb) => restore::run(verb),
        Verb::Member(verb) => member::run(verb),
        Verb::Records(args) => records::run(&args),
        Verb::Dump(args) => dump::run(&args),
        Verb::Outbox(verb) => outbox::run(verb),
        Verb::Inbox(verb) => inbox::run(verb),
        Verb::Completions(args) => completions::run(&args),
    };
    exit.map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::Cli;
    use clap::CommandFactory as _;

    /// Users find the verbs in `coordinator/README.md`.
    #[test]
    fn the_readme_knows_every_verb() {
        let readme = include_str!("../../README.md");
        let mut left = vec![(String::new(), Cli::command())];
        let mut verb_count = 0;
        while let Some((path, command)) = left.pop() {
            if !command.has_subcommands() {
                verb_count += 1;
                assert!(
                    readme.contains(&format!("`{}", path.trim())),
                    "`{path}` is not there"
                );
            }
            let deeper = command
                .get_subcommands()
                .filter(|verb| !verb.is_hide_set())
                .cloned();
            left.extend(deeper.map(|verb| (format!("{path} {}", verb.get_name()), verb)));
        }
        assert!(verb_count > 15, "{verb_count} verbs");
    }
}
