//! `synod member`: cluster membership changes and leader transfer.

use super::client::{self, ClientArgs, Endpoints, OperatorArgs};
use super::exit::{CliError, ExitKind};
use super::output::{present, table};
use super::progress::ProgressLine;
use serde_json::{Value, json};
use std::time::Duration;
use synod_proto::v1::{self, MemberAction};
use tokio::time::sleep;

/// Interval at which a learner's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum lag, in slots, at which a learner is promoted. The leader allows twice as much, since its log
/// keeps growing.
const MAX_LAG_SLOTS: u64 = 512;

#[derive(Debug, clap::Subcommand)]
pub(super) enum MemberSubcommand {
    /// List the voters, the learners and the replicas waiting to be admitted.
    List(ClientArgs),
    /// Add a new or previously removed replica as a learner, which replicates the log but does not vote. It
    /// must be running, with the other replicas listed in `peers`.
    Add(MemberChangeArgs),
    /// Promote a learner that has caught up to a voter.
    Promote(MemberChangeArgs),
    /// Remove a replica. The remaining replicas must form a majority. Afterwards, stop it and delete its data
    /// directory.
    Remove(MemberChangeArgs),
    /// Transfer leadership to a replica, for example because the leader's host is overloaded. No transaction
    /// aborts; the old leader becomes a follower.
    Lead(MemberChangeArgs),
    /// Add NEW, promote it once it has caught up, and remove REPLICA. If interrupted, run the command again.
    Replace {
        /// Id of the replica to remove.
        #[arg(value_parser = clap::value_parser!(u8).range(1..))]
        replica: u8,
        /// Id of the new replica. It must be running on an empty data directory, with the other replicas
        /// listed in `peers`.
        #[arg(value_name = "NEW", value_parser = clap::value_parser!(u8).range(1..))]
        new: u8,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Readmit a replica that was rejected, or that lost its data directory and was restarted on an empty
    /// one. The other replicas must form a quorum without it.
    Readmit(MemberChangeArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct MemberChangeArgs {
    /// The replica id.
    #[arg(value_parser = clap::value_parser!(u8).range(1..))]
    replica: u8,
    #[command(flatten)]
    operator: OperatorArgs,
}

pub(super) fn run(subcommand: MemberSubcommand) -> Result<ExitKind, CliError> {
    let (action, MemberChangeArgs { replica, operator }, done) = match subcommand {
        MemberSubcommand::List(client_args) => return list(&client_args),
        MemberSubcommand::Replace {
            replica,
            new,
            operator,
        } => return replace(replica, new, &operator),
        MemberSubcommand::Add(change) => (
            MemberAction::Add,
            change,
            "added as a learner; once `synod member list` shows that it has caught up, run `synod \
             member promote`",
        ),
        MemberSubcommand::Promote(change) => (MemberAction::Promote, change, "promoted to voter"),
        MemberSubcommand::Remove(change) => (
            MemberAction::Remove,
            change,
            "removed; stop it and delete its data directory",
        ),
        MemberSubcommand::Lead(change) => (MemberAction::Lead, change, "is now the leader"),
        MemberSubcommand::Readmit(change) => (
            MemberAction::Readmit,
            change,
            "readmitted; it participates once it has caught up, which `synod status` shows",
        ),
    };
    let slot = client::block_on(change(&operator, action, replica))?;
    let found = json!({ "replica": replica, "slot": slot });
    operator
        .client
        .show(&found, &format!("replica {replica}: {done}\n"))
}

/// Requests a membership change and returns its log slot.
async fn change(operator: &OperatorArgs, action: MemberAction, replica: u8) -> Result<u64, CliError> {
    let request = v1::ChangeMembersRequest {
        action: action.into(),
        replica: replica.into(),
        author: operator.author()?,
        reason: operator.audit.reason.clone(),
    };
    let reply = client::call_leader(&operator.client.endpoints, async |client| {
        client.admin.change_members(request.clone()).await
    });
    Ok(reply.await?.slot)
}

/// Returns the leader's status.
async fn leader(endpoints: &Endpoints) -> Result<v1::StatusResponse, CliError> {
    let status = client::find_leader(endpoints).await?.status;
    if status.redacted {
        let text =
            "a service may not list the members; use a certificate with the role operator or read-only";
        return Err(CliError::new(ExitKind::Failed, text));
    }
    Ok(status)
}

fn list(client_args: &ClientArgs) -> Result<ExitKind, CliError> {
    let status = client::block_on(leader(&client_args.endpoints))?;
    let known_up_to = |one: &v1::MemberStatus| Some(one.decided_up_to).filter(|slot| *slot != 0);
    let member = |one: &v1::MemberStatus| {
        json!({
            "replica": one.replica,
            "address": present(&one.address),
            "role": one.role,
            "decided_up_to": known_up_to(one),
        })
    };
    let row = |one: &v1::MemberStatus| {
        vec![
            one.replica.to_string(),
            present(&one.address).unwrap_or("-").to_owned(),
            one.role.clone(),
            known_up_to(one).map_or_else(|| "-".to_owned(), |slot| slot.to_string()),
        ]
    };
    let header = ["REPLICA", "ADDRESS", "ROLE", "DECIDED"];
    let mut text = table(&header, status.members.iter().map(row));
    for one in &status.members {
        let replica = one.replica;
        match one.role.as_str() {
            "applicant" => text.push_str(&format!(
                "replica {replica} is waiting to join: `synod member add {replica} --reason WHY`\n"
            )),
            "rejected" => text.push_str(&format!(
                "replica {replica} is waiting to be readmitted: `synod member readmit {replica} \
                 --reason WHY`\n"
            )),
            _ => {}
        }
    }
    let found = status.members.iter().map(member).collect::<Value>();
    client_args.show(&found, &text)
}

/// Replaces a replica. Each step is derived from the current membership, so an interrupted run can be
/// repeated.
fn replace(old: u8, new: u8, operator: &OperatorArgs) -> Result<ExitKind, CliError> {
    if old == new {
        return Err(CliError::new(
            ExitKind::Usage,
            format!(
                "a replica cannot replace itself; to move replica {old} to another machine, start it \
                 there with an empty data directory and run `synod member readmit {old} --reason WHY`"
            ),
        ));
    }
    // Report a usage error before waiting for the new replica.
    operator.author()?;
    let slot = client::block_on(async {
        let status = leader(&operator.client.endpoints).await?;
        if let Some(text) = shrinks(&status.members, old, new) {
            return Err(CliError::new(ExitKind::Failed, text));
        }
        if !status.members.iter().any(|one| one.replica == u32::from(old)) {
            // The replica was already removed, or never existed.
            change(operator, MemberAction::Remove, old).await?;
        }
        let progress = ProgressLine::bar(&format!("replacing replica {old} with replica {new}"));
        loop {
            let status = leader(&operator.client.endpoints).await?;
            let member = status.members.iter().find(|one| one.replica == u32::from(new));
            progress.set(member.map_or(0, |one| one.decided_up_to), status.decided_up_to);
            let phase = match member.map(|one| (one.role.as_str(), one.decided_up_to)) {
                Some(("voter", _)) => break,
                Some(("applicant" | "rejected", _)) => {
                    change(operator, MemberAction::Add, new).await?;
                    continue;
                }
                Some((_, known)) if known != 0 && known + MAX_LAG_SLOTS >= status.decided_up_to => {
                    change(operator, MemberAction::Promote, new).await?;
                    continue;
                }
                Some((_, 0)) => format!("replica {new} is catching up"),
                Some((_, known)) => format!(
                    "replica {new} has caught up to slot {known} of {}",
                    status.decided_up_to
                ),
                None => format!("waiting for replica {new} to start and request to join"),
            };
            progress.report(phase);
            sleep(POLL_INTERVAL).await;
        }
        change(operator, MemberAction::Remove, old).await
    })?;
    let found = json!({ "replica": new, "replaced": old, "slot": slot });
    let text = format!(
        "replica {new} has replaced replica {old}; stop the old replica and delete its data directory\n"
    );
    operator.client.show(&found, &text)
}

/// Returns an error message if `old` and `new` are both voters, so that the replacement would shrink the
/// cluster. An even number of voters is allowed, since an interrupted replacement leaves that state.
fn shrinks(members: &[v1::MemberStatus], old: u8, new: u8) -> Option<String> {
    let has_vote = |one: &&v1::MemberStatus| ["voter", "rejected"].contains(&&*one.role);
    let voters: Vec<u32> = members.iter().filter(has_vote).map(|one| one.replica).collect();
    let both_vote = [old, new]
        .iter()
        .all(|replica| voters.contains(&u32::from(*replica)));
    let shrinks = both_vote && voters.len() % 2 == 1;
    shrinks.then(|| {
        format!(
            "replica {new} is already a voter and cannot replace another: without replica {old} there \
             would be {} voters; if that is intended, run `synod member remove {old} --reason WHY`",
            voters.len() - 1
        )
    })
}

#[cfg(test)]
mod tests {
    use super::shrinks;
    use synod_proto::v1::MemberStatus;
    use synod_snapshots::assert_snapshot;

    #[test]
    fn voter_replaces_another_only_to_resume_a_replacement() {
        let voters = |count: u32| -> Vec<MemberStatus> {
            let voter = |replica| MemberStatus {
                replica,
                role: "voter".to_owned(),
                ..Default::default()
            };
            (1..=count).map(voter).collect()
        };
        assert_snapshot!(shrinks(&voters(3), 1, 2).expect("only two voters would remain"));
        assert_eq!(
            shrinks(&voters(4), 1, 4),
            None,
            "replica 4 was promoted and replica 1 is not yet removed"
        );
        assert_eq!(shrinks(&voters(3), 1, 4), None, "replica 4 is new");
        assert_eq!(shrinks(&voters(3), 4, 1), None, "replica 4 was already removed");
    }
}
