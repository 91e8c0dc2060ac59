//! `synod member`: an operator changes the cluster's replicas.

use super::client::{self, Asked, Endpoints, How};
use super::exit::{Exit, Failure};
use super::output::{present, table};
use serde_json::{Value, json};
use std::time::Duration;
use synod_coordinator::stderr;
use synod_proto::v1::{self, MemberVerb};
use synod_proto::wire::LEADER_METADATA_KEY;
use tokio::time::sleep;
use tonic::Status;

/// The pause between two looks at how far a replica has come.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// A replica gets its vote once it is no further behind. The leader allows twice as much, since its log goes on
/// growing.
const LAG_SLOTS_MAX: u64 = 512;

/// The arguments that every change needs, for commands in advice.
const WORD: &str = "--author WHO --reason WHY";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Verb {
    /// Show who has a vote, who learns without one, and who asks to take part.
    List(Asked),
    /// Add a replica that is new, or was removed. It must run, with `peers` that name the others. It learns the log,
    /// and has no vote yet.
    Add(Change),
    /// Give a vote to a replica that has joined and learned the log.
    Promote(Change),
    /// Remove a replica. The others must be a majority without it. Stop it afterwards, and delete its directory.
    Remove(Change),
    /// Have a replica lead, for example since the leader's machine is busy. Nothing aborts; the old leader follows.
    Lead(Change),
    /// Add NEW, promote it once it has learned the log, and remove REPLICA. After an interruption, repeat it.
    Replace {
        /// The number of the replica to remove.
        #[arg(value_parser = clap::value_parser!(u8).range(1..))]
        replica: u8,
        /// The number of the new replica. It must run, on an empty directory, with `peers` that name the others.
        #[arg(value_name = "NEW", value_parser = clap::value_parser!(u8).range(1..))]
        new: u8,
        #[command(flatten)]
        how: How,
    },
    /// Let a replica take part again, after it was refused, or lost its directory and was started on an empty one. The
    /// other replicas must be a quorum without it.
    Readmit(Change),
}

#[derive(Debug, clap::Args)]
pub(super) struct Change {
    /// The replica's number.
    #[arg(value_parser = clap::value_parser!(u8).range(1..))]
    replica: u8,
    #[command(flatten)]
    how: How,
}

pub(super) fn run(verb: Verb) -> Result<Exit, Failure> {
    let (verb, Change { replica, how }, done) = match verb {
        Verb::List(asked) => return list(&asked),
        Verb::Replace { replica, new, how } => return replace(replica, new, &how),
        Verb::Add(change) => (
            MemberVerb::Add,
            change,
            "joined; once it has learned the log, which `synod member list` shows, `synod member promote` gives it a vote",
        ),
        Verb::Promote(change) => (MemberVerb::Promote, change, "has a vote"),
        Verb::Remove(change) => (
            MemberVerb::Remove,
            change,
            "removed; stop it, and delete its directory",
        ),
        Verb::Lead(change) => (MemberVerb::Lead, change, "leads"),
        Verb::Readmit(change) => (
            MemberVerb::Readmit,
            change,
            "readmitted; it takes part once it has caught up, which `synod status` shows",
        ),
    };
    let slot = client::block_on(change(&how, verb, replica))?;
    let found = json!({ "replica": replica, "slot": slot });
    how.asked.show(&found, &format!("replica {replica}: {done}\n"))
}

/// Returns the slot of the log that makes the change.
async fn change(how: &How, verb: MemberVerb, replica: u8) -> Result<u64, Failure> {
    let request = v1::ChangeMembersRequest {
        verb: verb.into(),
        replica: replica.into(),
        author: how.signed.author.clone(),
        reason: how.signed.reason.clone(),
    };
    let reply = client::at_leader(&how.asked.endpoints, async |client| {
        client.coordinator.change_members(request.clone()).await
    });
    Ok(reply.await?.slot)
}

/// The leader's status.
async fn leader(endpoints: &Endpoints) -> Result<v1::StatusReply, Failure> {
    client::at_leader(endpoints, async |client| {
        let reply = client.coordinator.status(v1::StatusRequest {}).await?;
        let status = reply.get_ref();
        if status.role == "leader" {
            return Ok(reply);
        }
        let mut other = Status::unavailable("this replica does not lead");
        let leader = status.members.iter().find(|one| one.replica == status.leader);
        if let Some(address) = leader.and_then(|one| one.address.parse().ok()) {
            other.metadata_mut().insert(LEADER_METADATA_KEY, address);
        }
        Err(other)
    })
    .await
}

fn list(asked: &Asked) -> Result<Exit, Failure> {
    let status = client::block_on(leader(&asked.endpoints))?;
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
                "replica {replica} asks to join: `synod member add {replica} {WORD}`\n"
            )),
            "refused" => text.push_str(&format!(
                "replica {replica} asks to take part again: `synod member readmit {replica} {WORD}`\n"
            )),
            _ => {}
        }
    }
    let found = status.members.iter().map(member).collect::<Value>();
    asked.show(&found, &text)
}

/// Each step begins from the cluster's present state, so that an interrupted call can be repeated.
fn replace(old: u8, new: u8, how: &How) -> Result<Exit, Failure> {
    if old == new {
        return Err(Failure::new(
            Exit::Usage,
            format!(
                "a replica cannot replace itself. To move replica {old} to another machine, start it there with an empty directory; \
             `synod member readmit {old} {WORD}` lets it take part again"
            ),
        ));
    }
    let slot = client::block_on(async {
        let status = leader(&how.asked.endpoints).await?;
        if let Some(text) = shrinks(&status.members, old, new) {
            return Err(Failure::new(Exit::Failed, text));
        }
        if !status.members.iter().any(|one| one.replica == u32::from(old)) {
            // The replica was removed already, or never existed.
            change(how, MemberVerb::Remove, old).await?;
        }
        let mut told = String::new();
        loop {
            let status = leader(&how.asked.endpoints).await?;
            let member = status.members.iter().find(|one| one.replica == u32::from(new));
            let progress = match member.map(|one| (one.role.as_str(), one.decided_up_to)) {
                Some(("voter", _)) => break,
                Some(("applicant" | "refused", _)) => {
                    change(how, MemberVerb::Add, new).await?;
                    continue;
                }
                Some((_, known)) if known != 0 && known + LAG_SLOTS_MAX >= status.decided_up_to => {
                    change(how, MemberVerb::Promote, new).await?;
                    continue;
                }
                Some((_, 0)) => format!("replica {new} is learning the log"),
                Some((_, known)) => format!(
                    "replica {new} has learned the log up to slot {known} of {}",
                    status.decided_up_to
                ),
                None => format!("waiting until replica {new} runs and asks to join"),
            };
            if progress != told {
                stderr::say(&format!("synod: {progress}"));
                told = progress;
            }
            sleep(LOOK_INTERVAL).await;
        }
        change(how, MemberVerb::Remove, old).await
    })?;
    let found = json!({ "replica": new, "replaced": old, "slot": slot });
    let text = format!(
        "replica {new} has taken the place of replica {old}: stop that one, and delete its directory\n"
    );
    how.asked.show(&found, &text)
}

/// Why `new` cannot replace `old`: both have a vote. After an interrupted replacement they may, with an even number of
/// voters.
fn shrinks(members: &[v1::MemberStatus], old: u8, new: u8) -> Option<String> {
    let has_vote = |one: &&v1::MemberStatus| ["voter", "refused"].contains(&&*one.role);
    let voters: Vec<u32> = members.iter().filter(has_vote).map(|one| one.replica).collect();
    let both_vote = [old, new]
        .iter()
        .all(|replica| voters.contains(&u32::from(*replica)));
    let shrinks = both_vote && voters.len() % 2 == 1;
    shrinks.then(|| {
        format!(
            "replica {new} has a vote already, and cannot replace another: without replica {old} there would be {} voters. If that is meant, \
             `synod member remove {old} {WORD}` does it",
            voters.len() - 1
        )
    })
}

#[cfg(test)]
mod tests {
    use super::shrinks;
    use synod_proto::v1::MemberStatus;

    #[test]
    fn a_voter_takes_nobodys_place_unless_a_replacement_was_interrupted() {
        let voters = |count: u32| -> Vec<MemberStatus> {
            let voter = |replica| MemberStatus {
                replica,
                role: "voter".to_owned(),
                ..Default::default()
            };
            (1..=count).map(voter).collect()
        };
        let text = shrinks(&voters(3), 1, 2).expect("it would leave two");
        assert!(text.contains("there would be 2 voters"), "{text}");
        assert_eq!(
            shrinks(&voters(4), 1, 4),
            None,
            "it was promoted, and replica 1 is still there"
        );
        assert_eq!(shrinks(&voters(3), 1, 4), None, "it is new");
        assert_eq!(shrinks(&voters(3), 4, 1), None, "it was removed before");
    }
}
