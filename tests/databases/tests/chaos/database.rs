//! A bank's database server, as the test controls and inspects it. The test's connections bypass the proxies.

use std::collections::BTreeSet;
use std::fs;

use synod::BoxError;
use synod_conformance::PrivateServer;
use synod_rigs::ledger::BankLedger;
use synod_rigs::process::{Signal, pause_processes, send_signal};

use crate::bank::{create_database, read_ledger};
use crate::{list_prepared, query};

/// No run exhausts it.
const OPENING_BALANCE: u64 = 1_000_000_000_000;

pub(super) struct BankDatabase {
    pub(super) server: PrivateServer,
    pub(super) url: String,
    accounts: BTreeSet<String>,
    /// Path of the file whose first line is the server's process id.
    pid_file: String,
}

/// What transactions hold in a database.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HeldLocks {
    pub(super) accounts: BTreeSet<String>,
    pub(super) prepared_count: usize,
}

impl BankDatabase {
    pub(super) async fn create(server: PrivateServer, accounts: BTreeSet<String>) -> Result<Self, BoxError> {
        let url = create_database(&server, &Vec::from_iter(accounts.clone()), OPENING_BALANCE).await;
        let pid_file = match url.starts_with("postgres:") {
            true => "SELECT current_setting('data_directory') || '/postmaster.pid'",
            false => "SELECT @@pid_file",
        };
        let [mut pid_file] = query(&url, [pid_file]).await?;
        Ok(Self {
            server,
            url,
            accounts,
            pid_file: pid_file.remove(0),
        })
    }

    /// Stops all of the server's processes with SIGSTOP, and returns their ids, the parent first.
    pub(super) fn pause(&self) -> Vec<u32> {
        let ids = |path: &str| fs::read_to_string(path).unwrap();
        let parent = ids(&self.pid_file).lines().next().unwrap().parse().unwrap();
        // Once it has stopped, the parent neither starts nor reaps a child.
        pause_processes(&[parent]);
        let children = ids(&format!("/proc/{parent}/task/{parent}/children"));
        let children = children.split_whitespace().map(|id| id.parse().unwrap());
        let children = children.inspect(|id| send_signal(*id, Signal::STOP));
        [parent].into_iter().chain(children).collect()
    }

    pub(super) async fn held_locks(&self) -> Result<HeldLocks, BoxError> {
        let free = "SELECT name FROM accounts FOR UPDATE SKIP LOCKED";
        let [free, prepared] = query(&self.url, [free, list_prepared(&self.url)]).await?;
        Ok(HeldLocks {
            accounts: &self.accounts - &free.into_iter().collect(),
            prepared_count: prepared.len(),
        })
    }

    /// Reads the database. Panics unless every balance has changed by the sum of its legs.
    pub(super) async fn audit(&self) -> Result<BankLedger, BoxError> {
        let wrong = format!(
            "SELECT name FROM accounts WHERE balance - {OPENING_BALANCE} \
             <> (SELECT coalesce(sum(amount), 0) FROM transfers WHERE account = accounts.name)"
        );
        let [wrong] = query(&self.url, [&wrong]).await?;
        assert!(wrong.is_empty(), "balances differ from their legs: {wrong:?}");
        read_ledger(&self.url).await
    }
}
