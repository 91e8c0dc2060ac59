//! The `synod` binary. Each subcommand, or group of related subcommands, has its own module. Data goes to
//! stdout and everything else to stderr.
//!
//! `coordinator/docs/reference.md` lists the subcommands, exit codes, JSON fields and configuration keys.
//! They are stable.
//!
//! The log filter comes from `--log`, the environment variable `SYNOD_LOG` or the configuration key
//! `log`, in that order. It defaults to `info` for `start` and `agent`, and to `warn` for the other subcommands.
//!
//! For ids such as T11 in tests, see `tests/FAILURE_MODES.md`.

#![forbid(unsafe_code)]
// `println!` blocks on a slow reader and panics on a closed pipe; see `synod_coordinator::stderr`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod agent;
mod audit_log;
mod bench;
mod cert;
mod client;
mod clock;
mod completions;
mod config;
mod console;
mod database_admin;
mod databases;
mod dev;
mod dump;
mod errors;
mod exit;
mod locks;
mod logging;
mod member;
mod messages;
mod metrics;
#[cfg(feature = "full")]
mod otlp;
mod output;
mod progress;
mod restore;
mod service;
mod signals;
mod start;
mod stats;
mod status;
mod tls;
mod txn;

use clap::{Parser, Subcommand};
use config::LogFormat;
use exit::{CliError, ExitKind};
use logging::init_logging;
use std::process::ExitCode;
use synod_coordinator::connection_limit;
use synod_coordinator::stderr;
use synod_proto::secrets;
use tracing::Level;

/// Each decision makes many small, short-lived allocations on one thread. With the system allocator they take
/// a sixth of a leader's CPU time. The `no_thp` feature disables transparent huge pages: where the kernel
/// grants them on request, zeroing them took a tenth.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs and operates Synod, a fault-tolerant coordinator for two-phase commit.
#[derive(Debug, Parser)]
#[command(name = "synod", version)]
struct Cli {
    /// Filter for log output on stderr, such as `info` or `synod_coordinator=debug` [env: SYNOD_LOG].
    #[arg(long, global = true, value_name = "FILTER")]
    log: Option<String>,
    /// Format of the output on stderr. The default is `text`.
    #[arg(long, global = true, env = "SYNOD_LOG_FORMAT", value_name = "FORMAT")]
    log_format: Option<LogFormat>,
    #[command(subcommand)]
    subcommand: CliSubcommand,
}

#[derive(Debug, Subcommand)]
enum CliSubcommand {
    /// Run a three-replica cluster in this process, for development.
    Dev(dev::DevArgs),
    /// Run one replica.
    Start(start::StartArgs),
    /// Take part in transactions for a service in another language, or relay a database's outbox.
    Agent(agent::AgentArgs),
    /// Create a CA, issue certificates for mutual TLS, and rotate them.
    Cert(cert::CertArgs),
    /// Show the status of every replica.
    Status(client::ClientArgs),
    /// Serve the read-only web console on 127.0.0.1.
    Console(console::ConsoleArgs),
    /// Measure a cluster's throughput and latency.
    Bench(bench::BenchArgs),
    /// Inspect transactions and resolve them manually.
    #[command(subcommand)]
    Txn(txn::TxnSubcommand),
    /// Work on a service's database directly: list or recover its in-doubt branches, rebind it, or print its DDL.
    #[command(subcommand)]
    Database(database_admin::DatabaseSubcommand),
    /// Confirm the replicas' clocks after the coordinator has detected a clock jump.
    #[command(subcommand)]
    Clock(clock::ClockSubcommand),
    /// Manage cluster membership: add, replace, remove or readmit a replica.
    #[command(subcommand)]
    Member(member::MemberSubcommand),
    /// Show the audit log of operator actions, newest first.
    Audit(audit_log::AuditArgs),
    /// Write an online backup of the cluster's state to a file.
    Backup(restore::BackupArgs),
    /// Restore from a backup after the loss of a majority of the replicas.
    #[command(subcommand)]
    Restore(restore::RestoreSubcommand),
    /// Run a command while holding a lock, or inspect locks.
    #[command(after_help = locks::SUPERVISION_HELP)]
    Lock(locks::LockArgs),
    /// Run a command on one elected host at a time, and publish which one.
    #[command(after_help = locks::SUPERVISION_HELP)]
    Elect(locks::ElectArgs),
    /// Inspect leases.
    #[command(subcommand)]
    Lease(locks::LeaseSubcommand),
    /// Get, set and watch small values.
    #[command(subcommand)]
    Value(locks::ValueSubcommand),
    #[command(hide = true)]
    Supervise(locks::SuperviseArgs),
    /// Inspect a stopped replica's data directory without modifying it.
    Dump(dump::DumpArgs),
    /// Inspect a service's outbox and manage its dead letters.
    #[command(subcommand)]
    Outbox(messages::OutboxSubcommand),
    /// Inspect and manage the messages from a broker that a service's inboxes have parked.
    #[command(subcommand)]
    Inbox(messages::MessageSubcommand),
    /// Generate a shell completion script.
    Completions(completions::CompletionsArgs),
}

/// Parses the arguments, runs the subcommand and reports any error.
fn main() -> ExitCode {
    // This precedes clap, which reads some of the variables.
    if let Err(problem) = synod_proto::environment::check_variables() {
        let _finish = stderr::FlushGuard;
        stderr::write_message(Level::ERROR, &format!("synod: {problem}"));
        return ExitKind::Configuration.into();
    }
    // clap prints its own usage errors and exits with 2, which is `ExitKind::Usage`.
    let cli = Cli::try_parse().unwrap_or_else(|error| redacted(error).exit());
    let _finish = stderr::FlushGuard;
    logging::select_format(cli.log_format);
    std::panic::set_hook(Box::new(logging::on_panic));
    if let Some(warning) = secrets::command_line_warning() {
        stderr::write_message(Level::WARN, &format!("synod: warning: {warning}"));
    }
    // Skipped when running a command under a lock, which would inherit the raised limit.
    if !matches!(
        cli.subcommand,
        CliSubcommand::Lock(_) | CliSubcommand::Elect(_) | CliSubcommand::Supervise(_)
    ) {
        connection_limit::raise_limit();
    }
    match run(cli.subcommand, cli.log.as_deref()) {
        Ok(exit) => exit,
        Err(CliError { exit, message }) => {
            stderr::write_message(
                Level::ERROR,
                &format!("synod: {}", secrets::redact_arguments(&message)),
            );
            exit.into()
        }
    }
}

/// Removes passwords from a usage error, which quotes the offending argument.
fn redacted(error: clap::Error) -> clap::Error {
    let text = error.render().to_string();
    match secrets::redact_arguments(&text) {
        redacted if redacted == text => error,
        redacted => clap::Error::raw(error.kind(), redacted.trim_start_matches("error: ")),
    }
}

fn run(subcommand: CliSubcommand, log: Option<&str>) -> Result<ExitCode, CliError> {
    // These take the log filter from their configuration.
    if !matches!(subcommand, CliSubcommand::Start(_) | CliSubcommand::Agent(_)) {
        let variable = std::env::var("SYNOD_LOG").ok();
        init_logging(log.or(variable.as_deref()).unwrap_or("warn"))?;
    }
    let exit = match subcommand {
        CliSubcommand::Lock(args) => return locks::lock(args),
        CliSubcommand::Elect(args) => return locks::elect(&args),
        CliSubcommand::Supervise(args) => return locks::supervise(&args),
        CliSubcommand::Lease(subcommand) => locks::lease(subcommand),
        CliSubcommand::Value(subcommand) => locks::value(subcommand),
        CliSubcommand::Start(args) => start::run(args, log),
        CliSubcommand::Agent(args) => agent::run(args, log),
        CliSubcommand::Cert(args) => cert::run(args),
        CliSubcommand::Dev(args) => dev::run(&args),
        CliSubcommand::Status(args) => status::run(&args),
        CliSubcommand::Console(args) => console::run(&args),
        CliSubcommand::Bench(args) => bench::run(&args),
        CliSubcommand::Txn(subcommand) => txn::run(subcommand),
        CliSubcommand::Database(subcommand) => database_admin::run(subcommand),
        CliSubcommand::Clock(subcommand) => clock::run(subcommand),
        CliSubcommand::Backup(args) => return restore::backup(&args),
        CliSubcommand::Restore(subcommand) => restore::run(subcommand),
        CliSubcommand::Member(subcommand) => member::run(subcommand),
        CliSubcommand::Audit(args) => audit_log::run(&args),
        CliSubcommand::Dump(args) => dump::run(&args),
        CliSubcommand::Outbox(subcommand) => messages::outbox(subcommand),
        CliSubcommand::Inbox(subcommand) => messages::inbox(subcommand),
        CliSubcommand::Completions(args) => completions::run(&args),
    };
    exit.map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::Cli;
    use clap::CommandFactory as _;

    /// Every subcommand is documented in `coordinator/docs/reference.md`.
    #[test]
    fn every_subcommand_is_documented() {
        let reference = include_str!("../../docs/reference.md");
        let (_, section) = reference.split_once("\n## Subcommands\n").expect("a section");
        let (section, _) = section.split_once("\n## ").expect("the section ends");
        let mut left = vec![(String::new(), Cli::command())];
        let mut subcommand_count = 0;
        while let Some((path, command)) = left.pop() {
            if !command.has_subcommands() {
                subcommand_count += 1;
                assert!(
                    section.contains(&format!("`{}", path.trim())),
                    "`{path}` is not documented"
                );
            }
            let deeper = command
                .get_subcommands()
                .filter(|subcommand| !subcommand.is_hide_set())
                .cloned();
            left.extend(deeper.map(|subcommand| (format!("{path} {}", subcommand.get_name()), subcommand)));
        }
        assert!(subcommand_count > 15, "{subcommand_count} subcommands");
    }
}
