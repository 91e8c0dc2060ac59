//! Outcomes in MariaDB: lists the prepared branches, and commits them or rolls them back.

use sqlx::MySqlConnection;
use sqlx::mysql::MySqlDatabaseError;
use synod_proto::ids::BranchId;

use super::{AUTOCOMMIT, Inner, Pinned, Stage, xid};
use crate::resource::{BranchContext, Effect, ResourceError};
use crate::stores::sql::{Answer, BranchName, Lent, SqlConnection as _, Value, in_time, is_proven};

pub(super) fn number(error: &sqlx::Error) -> Option<u16> {
    let error = error.as_database_error()?;
    Some(error.try_downcast_ref::<MySqlDatabaseError>()?.number())
}

/// This query returns one number: the server's start in seconds since 1970, and this connection's number since then.
pub(super) const GREET: &str = "SELECT CAST((UNIX_TIMESTAMP() - variable_value) << 32 | CONNECTION_ID() AS SIGNED) \
                                FROM information_schema.global_status WHERE variable_name = 'UPTIME'";

/// The server's start and the connection's number, which [`GREET`] returns as one number.
fn connection_of(id: u64) -> (u64, u64) {
    (id >> 32, id & u64::from(u32::MAX))
}

/// The statement that ends a connection.
pub(super) fn kill_text(id: u64) -> String {
    format!("KILL {}", connection_of(id).1)
}

/// "Unknown XID": the branch is over, or the connection that prepared it still lives.
const UNKNOWN_XID: u16 = 1397;

/// A part of the server's public status.
#[derive(Debug, Default)]
pub(super) struct ServerStatus {
    /// How many of its threads replicate from a primary.
    of_primary: u64,
    /// How many replicas are connected to it.
    pub(super) of_replicas: u64,
    /// How many servers its Galera cluster has.
    pub(super) of_galera: u64,
}

impl ServerStatus {
    pub(super) const ASK: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Slaves_running', 'Slaves_connected', 'wsrep_cluster_size')";

    /// Reads the answer to [`ASK`](Self::ASK). The rows may contain answers to other queries, too.
    pub(super) fn of(answer: &Answer) -> Self {
        let mut status = Self::default();
        for row in &answer.rows {
            let [name, value] = &row[..] else { continue };
            let value = value.text().parse().unwrap_or_default();
            match &*name.text().to_ascii_lowercase() {
                "slaves_running" => status.of_primary = value,
                "slaves_connected" => status.of_replicas = value,
                "wsrep_cluster_size" => status.of_galera = value,
                _ => {}
            }
        }
        status
    }

    /// A replica lists the branches of its primary. Finishing one there would break the replication.
    pub(super) fn is_replica(&self) -> bool {
        self.of_primary > 0
    }
}

impl Inner {
    /// Takes the branch with the connection that prepared it, if this process still has that connection.
    fn unpin(&self, branch: BranchId) -> Option<Pinned> {
        let mut pinned = self.pinned();
        let at = pinned.iter().position(|pinned| pinned.branch == branch)?;
        pinned.remove(at)
    }

    /// Finishes a branch on the connection that prepared it; `None` if another connection must do that.
    async fn finish_pinned(&self, branch: BranchId, verb: &str) -> Option<Result<(), ResourceError>> {
        let mut pinned = {
            let mut branches = self.branches();
            let pinned = self.unpin(branch)?;
            branches.insert(branch, Stage::Finishing);
            pinned
        };
        let text = format!("XA {verb} {}; {AUTOCOMMIT}", xid(&pinned.name));
        let finished = in_time(pinned.connection.run_text(text)).await;
        self.branches().remove(&branch);
        Some(match finished {
            Ok(_) => {
                pinned.connection.give_back();
                Ok(())
            }
            // Still prepared: the server is read-only for now, or a backup holds its lock.
            Err(error @ sqlx::Error::Database(_)) if number(&error) != Some(UNKNOWN_XID) => {
                self.pin(pinned);
                Err(error.into())
            }
            Err(error) => {
                pinned.connection.note_broken(&error);
                return None;
            }
        })
    }

    /// This database's prepared branches, of all processes, each with its name and the connection that prepared it.
    pub(super) async fn list(&self) -> Result<Vec<(BranchContext, BranchName, u64)>, ResourceError> {
        let mut connection = self.ours.connections.take_to_finish().await?;
        let listed = self.list_on(&mut connection).await?;
        connection.give_back();
        Ok(listed)
    }

    async fn list_on(
        &self,
        connection: &mut Lent<MySqlConnection>,
    ) -> Result<Vec<(BranchContext, BranchName, u64)>, ResourceError> {
        let identity = self.ours.identity();
        let Some(lineage) = identity.lineage else {
            return Ok(Vec::new());
        };
        let text = format!("{}; XA RECOVER", ServerStatus::ASK);
        let answer = in_time(connection.run_text(text)).await?;
        let status = ServerStatus::of(&answer);
        if status.is_replica() {
            let text = "the server is a replica now: connect to the primary".to_owned();
            return Err(ResourceError::Unavailable(text.into()));
        }
        let mut listed = Vec::new();
        for row in &answer.rows {
            let [_, global_length, _, data] = &row[..] else {
                continue;
            };
            let data = match data {
                Value::Bytes(data) => String::from_utf8_lossy(data).into_owned(),
                data => data.text().to_owned(),
            };
            let at = usize::try_from(global_length.integer()).unwrap_or(usize::MAX);
            let Some((global, branch)) = data.split_at_checked(at) else {
                continue;
            };
            if let Some((context, prepared_by)) = BranchName::read(identity.resource, lineage, global, branch)
            {
                let name = BranchName {
                    global: global.to_owned(),
                    branch: branch.to_owned(),
                };
                listed.push((context, name, prepared_by));
            }
        }
        listed.sort_by_key(|(context, _, _)| context.branch);
        Ok(listed)
    }

    /// Finishes a branch that another connection has prepared. Returns whether the server listed the branch.
    async fn finish_listed(&self, branch: BranchId, verb: &str) -> Result<bool, ResourceError> {
        let mut connection = self.ours.connections.take_to_finish().await?;
        let find = async |connection: &mut Lent<MySqlConnection>| {
            let mut listed = self.list_on(connection).await?.into_iter();
            Ok::<_, ResourceError>(listed.find(|(context, _, _)| context.branch == branch))
        };
        let Some((_, name, prepared_by)) = find(&mut connection).await? else {
            connection.give_back();
            return Ok(false);
        };
        let finished = in_time(connection.run_text(format!("XA {verb} {}", xid(&name)))).await;
        match finished {
            Ok(_) => {
                connection.give_back();
                Ok(true)
            }
            Err(error) if number(&error) == Some(UNKNOWN_XID) => {
                // The connection that prepared the branch may still live. Then no other connection can finish the
                // branch, so that one is killed. But another process may be finishing the branch right now, and after a
                // restart of the server the number may belong to another connection.
                if connection_of(prepared_by).0 == connection_of(connection.id).0
                    && find(&mut connection).await?.is_some()
                {
                    let _is_gone = in_time(connection.run_text(kill_text(prepared_by))).await;
                }
                connection.give_back();
                Err(ResourceError::Busy { branch })
            }
            Err(error) => {
                connection.note_broken(&error);
                Err(error.into())
            }
        }
    }

    pub(super) async fn commit(&self, branch: BranchId) -> Result<Effect, ResourceError> {
        if self.branches().contains_key(&branch) {
            return Err(ResourceError::Busy { branch });
        }
        if let Some(finished) = self.finish_pinned(branch, "COMMIT").await {
            return finished.map(|()| Effect::Applied);
        }
        if is_proven(&*self.ours, branch).await? {
            return Ok(Effect::AlreadyApplied);
        }
        let was_there = self.finish_listed(branch, "COMMIT").await?;
        // The server may report success to another connection although it has done nothing. Only the row is proof.
        if is_proven(&*self.ours, branch).await? {
            return Ok(if was_there {
                Effect::Applied
            } else {
                Effect::AlreadyApplied
            });
        }
        let detail = match was_there {
            true => {
                "the server reported success for the commit and has not applied it, since the branch's connection was reset: restart the \
                 server, which then has the branch again"
            }
            false => "no such branch is prepared, and its row of proof is not there",
        };
        Ok(Effect::Unknown(detail.to_owned()))
    }

    pub(super) async fn abort(&self, branch: BranchId) -> Result<Effect, ResourceError> {
        match self.branches().get_mut(&branch) {
            Some(Stage::Preparing | Stage::Finishing) => return Err(ResourceError::Busy { branch }),
            // The branch's work may go on for a while, but the branch can no longer be prepared.
            Some(stage) => {
                *stage = Stage::Aborted;
                return Ok(Effect::Applied);
            }
            None => {}
        }
        if let Some(finished) = self.finish_pinned(branch, "ROLLBACK").await {
            return finished.map(|()| Effect::Applied);
        }
        if !self.finish_listed(branch, "ROLLBACK").await? && is_proven(&*self.ours, branch).await? {
            return Ok(Effect::Unknown(
                "its row of proof says that somebody has committed the branch".to_owned(),
            ));
        }
        Ok(Effect::Applied)
    }
}
