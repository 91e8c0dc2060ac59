//! The `synod lock`, `synod elect`, `synod lease` and `synod value` subcommands.

mod exec;
mod process_tree;
mod supervisor;

use super::client::{self, ClientArgs, Endpoints};
use super::exit::{CliError, ExitKind};
use super::output::{Listing, now_unix_ms, present, print_bytes, show, table};
use super::service::{AuditInfoArgs, hex, uuid};
use exec::ExecArgs;
pub(super) use exec::SUPERVISION_HELP;
use serde_json::{Value, json};
use std::io::Read as _;
use std::process::ExitCode;
pub(super) use supervisor::{SuperviseArgs, supervise};
use synod_console::text::lock_mode;
use synod_proto::limits::MAX_VALUE_BYTES;
use synod_proto::locks::LockName;
use synod_proto::v1;
use synod_proto::v1::put_value_response::Result as PutResult;
use tonic::Response;

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(super) struct LockArgs {
    #[command(subcommand)]
    subcommand: Option<LockSubcommand>,
    #[command(flatten)]
    run: Option<ExecArgs>,
    // Not part of `ExecArgs`: clap treats an optional argument group as absent if it contains another group.
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Debug, clap::Subcommand)]
enum LockSubcommand {
    /// List the locks that have holders or waiters.
    List {
        /// List only locks whose names have this prefix.
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        client_args: ClientArgs,
    },
    /// Show the holders of a lock. Exits with 1 if it is not held.
    Get {
        name: LockName,
        #[command(flatten)]
        client_args: ClientArgs,
    },
    /// Revoke a lock from its holder. Only resources that check fencing tokens are protected from a holder
    /// that keeps running.
    Release {
        name: LockName,
        /// Confirm that the holder loses the lock.
        #[arg(long, required = true)]
        force: bool,
        #[command(flatten)]
        audit: AuditInfoArgs,
        #[command(flatten)]
        client_args: ClientArgs,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum LeaseSubcommand {
    /// List the leases and their remaining time to live.
    List {
        #[command(flatten)]
        client_args: ClientArgs,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum ValueSubcommand {
    /// Print a value to stdout. Exits with 1 if it does not exist.
    Get {
        name: LockName,
        #[command(flatten)]
        client_args: ClientArgs,
    },
    /// Set or delete a value. Exits with 1 if its version differs from the expected one.
    Set {
        name: LockName,
        /// The new value; `-` reads it from stdin. If omitted, the value is deleted.
        value: Option<String>,
        /// Compare-and-swap: write only if the current version is VERSION; 0 requires that the value does not
        /// exist.
        #[arg(long, value_name = "VERSION")]
        expected: Option<u64>,
        #[command(flatten)]
        client_args: ClientArgs,
    },
    /// Stream changes, one per line: name, version, value.
    Watch {
        /// Watch only values whose names have this prefix.
        #[arg(default_value = "")]
        prefix: String,
        /// Resume after this version; 0 replays all retained changes. By default, only new changes are
        /// printed.
        #[arg(long, value_name = "VERSION")]
        after: Option<u64>,
        #[command(flatten)]
        client_args: ClientArgs,
    },
}

pub(super) fn lock(lock: LockArgs) -> Result<ExitCode, CliError> {
    let exit = match (lock.subcommand, lock.run) {
        (None, Some(run)) => return exec::run(&run, &lock.endpoints, None),
        (None, None) => {
            let text = "specify a lock name and a command to run";
            return Err(CliError::new(ExitKind::Usage, text));
        }
        (Some(subcommand), _) => run_subcommand(subcommand),
    };
    exit.map(Into::into)
}

fn run_subcommand(subcommand: LockSubcommand) -> Result<ExitKind, CliError> {
    match subcommand {
        LockSubcommand::List { prefix, client_args } => {
            let locks = locks(&prefix, &client_args.endpoints)?;
            let found = json!({ "locks": locks.iter().map(lock_json).collect::<Value>() });
            show(client_args.json, &found, &lock_table(&locks))
        }
        LockSubcommand::Get { name, client_args } => {
            let mut found = locks(name.as_str(), &client_args.endpoints)?;
            found.retain(|lock| lock.name == name.as_str());
            let text = match found.is_empty() {
                true => format!("{name}: free\n"),
                false => lock_table(&found),
            };
            show(client_args.json, &json!(found.first().map(lock_json)), &text)?;
            let is_held = found.iter().any(|lock| !lock.holders.is_empty());
            Ok(if is_held {
                ExitKind::Success
            } else {
                ExitKind::Failed
            })
        }
        LockSubcommand::Release {
            name,
            audit,
            client_args,
            ..
        } => {
            let request = v1::ForceReleaseRequest {
                name: name.to_string(),
                author: audit.author(client_args.endpoints.tls.is_enabled())?,
                reason: audit.reason,
            };
            client::block_on(client::call_leader(&client_args.endpoints, async |client| {
                client.admin.force_release(request.clone()).await
            }))?;
            let found = json!({ "name": name.as_str(), "released": true });
            show(client_args.json, &found, &format!("{name}: released\n"))
        }
    }
}

/// Like [`lock`], but also publishes a value while the command runs.
pub(super) fn elect(elect: &ElectArgs) -> Result<ExitCode, CliError> {
    let value = elect.value.clone().unwrap_or_else(exec::holder_name);
    exec::run(&elect.run, &elect.endpoints, Some(&value))
}

#[derive(Debug, clap::Args)]
pub(super) struct ElectArgs {
    /// The value that `synod value get NAME` returns while the command runs [default: this host name and
    /// process id].
    #[arg(long)]
    value: Option<String>,
    #[command(flatten)]
    run: ExecArgs,
    #[command(flatten)]
    endpoints: Endpoints,
}

fn locks(prefix: &str, endpoints: &Endpoints) -> Result<Vec<v1::LockStatus>, CliError> {
    let page = async |after, _| {
        let request = v1::ListLocksRequest {
            prefix: prefix.to_owned(),
            after,
        };
        let reply = client::call_leader(endpoints, async |client| {
            client.admin.list_locks(request.clone()).await
        });
        let locks = reply.await?.locks;
        let next = locks.last().map(|last| last.name.clone());
        Ok((locks, next))
    };
    Ok(client::block_on(Listing::collect(usize::MAX, String::new(), page))?.rows)
}

fn lock_json(lock: &v1::LockStatus) -> Value {
    let holder = |holder: &v1::LockHolder| {
        json!({
            "token": holder.token,
            "lease": present(&uuid(&holder.lease)),
            "holder": holder.holder,
            "mode": lock_mode(holder),
            "pin_count": holder.pin_count,
        })
    };
    json!({
        "name": lock.name,
        "holders": lock.holders.iter().map(holder).collect::<Value>(),
        "waiting_count": lock.waiting_count,
    })
}

fn lock_table(locks: &[v1::LockStatus]) -> String {
    let rows = locks.iter().flat_map(|lock| {
        let holders = lock.holders.iter().map(|holder| {
            let pinned_by = match holder.pin_count {
                0 => String::new(),
                count => format!("{count} transactions"),
            };
            [
                holder.token.to_string(),
                lock_mode(holder),
                holder.holder.clone(),
                pinned_by,
            ]
        });
        let no_holder = lock
            .holders
            .is_empty()
            .then(|| ["", "", "", ""].map(str::to_owned));
        holders.chain(no_holder).map(|holder| {
            let name = [lock.name.clone()];
            name.into_iter()
                .chain(holder)
                .chain([lock.waiting_count.to_string()])
                .collect()
        })
    });
    let header = ["NAME", "TOKEN", "MODE", "HOLDER", "PINNED BY", "WAITING"];
    table(&header, rows)
}

pub(super) fn lease(subcommand: LeaseSubcommand) -> Result<ExitKind, CliError> {
    let LeaseSubcommand::List { client_args } = subcommand;
    let page = async |after, _| {
        let request = v1::ListLeasesRequest { after };
        let reply = client::call_leader(&client_args.endpoints, async |client| {
            client.admin.list_leases(request.clone()).await
        });
        let leases = reply.await?.leases;
        let next = leases.last().map(|last| last.lease.clone());
        Ok((leases, next))
    };
    let leases = client::block_on(Listing::collect(usize::MAX, Default::default(), page))?.rows;
    let lease = |lease: &v1::LeaseStatus| {
        json!({
            "lease": uuid(&lease.lease),
            "holder": lease.holder,
            "ttl_ms": lease.ttl_ms,
            "remaining_ms": lease.remaining_ms,
            "expired": lease.expired,
            "claim_count": lease.claim_count,
        })
    };
    let row = |lease: &v1::LeaseStatus| {
        let left = match lease.expired {
            true => "expired, in lock-delay".to_owned(),
            false => format!("{} of {} s", lease.remaining_ms / 1_000, lease.ttl_ms / 1_000),
        };
        vec![
            uuid(&lease.lease),
            lease.holder.clone(),
            left,
            lease.claim_count.to_string(),
        ]
    };
    let found = json!({ "leases": leases.iter().map(lease).collect::<Value>() });
    let text = table(&["LEASE", "HOLDER", "REMAINING", "LOCKS"], leases.iter().map(row));
    show(client_args.json, &found, &text)
}

/// Converts a value to JSON: a string if it is UTF-8, hex otherwise.
fn readable(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => json!({ "hex": hex(bytes) }),
    }
}

fn value_json(value: &v1::VersionedValue) -> Value {
    json!({
        "name": value.name,
        "version": value.version,
        "value": readable(&value.value),
        "token": Some(value.token).filter(|token| *token != 0),
    })
}

pub(super) fn value(subcommand: ValueSubcommand) -> Result<ExitKind, CliError> {
    match subcommand {
        ValueSubcommand::Get { name, client_args } => {
            let name = name.to_string();
            let reply = client::block_on(client::call_leader(&client_args.endpoints, async |client| {
                let name = name.clone();
                client.locks.get_value(v1::GetValueRequest { name }).await
            }))?;
            let Some(value) = reply.value else {
                return Err(CliError::new(
                    ExitKind::Failed,
                    format!("value `{name}` does not exist"),
                ));
            };
            if client_args.json {
                return show(true, &value_json(&value), "");
            }
            // The value may be binary.
            print_bytes(&value.value)?;
            Ok(ExitKind::Success)
        }
        ValueSubcommand::Set {
            name,
            value,
            expected,
            client_args,
        } => set(&name, value.as_deref(), expected, &client_args),
        ValueSubcommand::Watch {
            prefix,
            after,
            client_args,
        } => client::block_on(watch(&prefix, after, &client_args)),
    }
}

fn set(
    name: &LockName,
    value: Option<&str>,
    expected: Option<u64>,
    client_args: &ClientArgs,
) -> Result<ExitKind, CliError> {
    let value = match value {
        Some("-") => {
            let mut bytes = Vec::new();
            let read = std::io::stdin()
                .take(MAX_VALUE_BYTES as u64 + 1)
                .read_to_end(&mut bytes);
            read.map_err(|error| CliError::new(ExitKind::Failed, format!("cannot read stdin: {error}")))?;
            if bytes.len() > MAX_VALUE_BYTES {
                let text =
                    format!("stdin has more than {MAX_VALUE_BYTES} bytes, which is the limit of a value");
                return Err(CliError::new(ExitKind::Failed, text));
            }
            Some(bytes.into())
        }
        other => other.map(|text| text.as_bytes().to_vec().into()),
    };
    let request = v1::PutValueRequest {
        name: name.to_string(),
        value,
        expected,
        token: None,
        id: getrandom::u64().map_err(|error| {
            CliError::new(
                ExitKind::Failed,
                format!("cannot generate a random number: {error}"),
            )
        })?,
    };
    let reply = client::block_on(client::call_leader(&client_args.endpoints, async |client| {
        client.locks.put_value(request.clone()).await
    }))?;
    match reply.result {
        Some(PutResult::Version(version)) => {
            let text = match version {
                0 => format!("{name}: deleted\n"),
                _ => format!("{name}: version {version}\n"),
            };
            let found = json!({ "name": name.as_str(), "version": version });
            show(client_args.json, &found, &text)
        }
        Some(PutResult::Conflict(value)) => {
            let text = match (value.version, value.token) {
                (0, _) => format!("nothing was changed: value `{name}` does not exist"),
                (_, 0) => format!("nothing was changed: `{name}` has version {}", value.version),
                _ => {
                    format!("nothing was changed: `{name}` is owned by the holder of the lock with that name")
                }
            };
            Err(CliError::new(ExitKind::Failed, text))
        }
        None => Err(CliError::new(
            ExitKind::Failed,
            "cannot decode the coordinator's response; use the same version for client and server",
        )),
    }
}

/// Streams changes. After a leader change, resumes after the last change printed.
async fn watch(prefix: &str, after: Option<u64>, client_args: &ClientArgs) -> Result<ExitKind, CliError> {
    let endpoints = &client_args.endpoints;
    let mut after = match after {
        Some(after) => after,
        None => {
            let request = v1::ListValuesRequest {
                prefix: prefix.to_owned(),
                after: String::new(),
            };
            let now = client::call_leader(endpoints, async |client| {
                client.locks.list_values(request.clone()).await
            });
            now.await?.version
        }
    };
    loop {
        let request = v1::WatchValuesRequest {
            prefix: prefix.to_owned(),
            after,
        };
        let mut changes = client::call_leader(endpoints, async |client| {
            let mut changes = client.locks.watch_values(request.clone()).await?.into_inner();
            // The first response shows whether this replica is the leader.
            let first = changes.message().await?;
            Ok(Response::new((first, changes)))
        })
        .await?;
        while let Some(reply) = changes.0.take() {
            for change in reply.changes {
                let line = match client_args.json {
                    true => json!({
                        "name": change.name,
                        "version": change.version,
                        "value": change.value.as_deref().map(readable),
                        "seen_at_unix_ms": now_unix_ms(),
                    })
                    .to_string(),
                    false => {
                        let value = change.value.as_deref();
                        let value =
                            value.map_or_else(|| "deleted".to_owned(), |value| readable(value).to_string());
                        format!("{}\t{}\t{value}", change.name, change.version)
                    }
                };
                if !print_bytes(format!("{line}\n").as_bytes())? {
                    return Ok(ExitKind::Success);
                }
            }
            after = reply.up_to;
            // A broken stream is reopened by the outer loop.
            changes.0 = changes.1.message().await.unwrap_or_default();
        }
    }
}
