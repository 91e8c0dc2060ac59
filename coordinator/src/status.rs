//! A replica's status, as `synod status` shows it, with warnings and advice for the operator.

use crate::peer_transport::{Linked, list};
use bytes::Bytes;
use std::cmp::Reverse;
use synod_coordinator_core::machine::outcomes::WHOLE_ROOM;
use synod_coordinator_core::replica::{
    Admission, DatabaseStatus, MemberPlace, MemberStatus, Replica, RoleName, Status,
};
use synod_proto::ids::{ClusterId, Incarnation, Lineage, ReplicaId};
use synod_proto::limits::SET_BACK_MS_MIN;
use synod_proto::v1;
use synod_proto::version::ProtocolVersion;

/// An operator is not told of smaller leaps of a clock.
const CLOCK_LEAP_MS_MIN: u64 = 60_000;

/// What the driver knows of its replica.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaStatus {
    status: Status,
    databases: Vec<DatabaseStatus>,
    session_count: usize,
    log_write_count: u64,
}

/// The most databases in one status. Those with hazards or unacknowledged commits come first.
const DATABASE_COUNT_MAX: usize = 100;

impl ReplicaStatus {
    pub(crate) fn new(replica: &Replica, session_count: usize, log_write_count: u64) -> Self {
        Self {
            status: replica.status(),
            databases: replica.databases(),
            session_count,
            log_write_count,
        }
    }

    /// The coordinator's lineage, once this replica has applied the entry that made it.
    pub(crate) fn lineage(&self) -> Option<Lineage> {
        self.status.lineage
    }

    pub(crate) fn into_reply(
        self,
        cluster: &ClusterId,
        replica: ReplicaId,
        incarnation: Incarnation,
        linked: &Linked,
    ) -> v1::StatusReply {
        let status = self.status;
        let peer = |(id, address): (&ReplicaId, &String)| v1::PeerStatus {
            replica: u32::from(id.0),
            address: address.clone(),
            connected: status.connected.contains(id),
        };
        let addresses = linked.addresses();
        let member = |member: &MemberStatus| v1::MemberStatus {
            replica: u32::from(member.replica.0),
            address: addresses.get(&member.replica).cloned().unwrap_or_default(),
            role: place(member.place).to_owned(),
            decided_up_to: member.decided_up_to.unwrap_or_default().0,
        };
        let members = status.members.iter().map(member).collect();
        let warnings = warnings(&status);
        let advice = advice(&status, replica);
        let (admission, admission_text) = admission(status.admission, advice, &status.members);
        let mut databases = self.databases;
        let database_count = databases.len() as u64;
        databases.sort_by_cached_key(|one| {
            let waiting = (one.hazard_count, one.unacknowledged_count);
            (Reverse(waiting), one.database.name.clone(), one.database.id)
        });
        databases.truncate(DATABASE_COUNT_MAX);
        v1::StatusReply {
            cluster: cluster.to_string(),
            replica: u32::from(replica.0),
            incarnation: Bytes::copy_from_slice(&incarnation.0),
            lineage: status
                .lineage
                .map(|lineage| Bytes::copy_from_slice(&lineage.0))
                .unwrap_or_default(),
            role: role(status.role).to_owned(),
            leader: status.leader.map_or(0, |leader| u32::from(leader.0)),
            ballot: Some(v1::Ballot {
                round: status.ballot.round,
                replica: status.ballot.replica.0.into(),
                start: status.ballot.start,
            }),
            decided_up_to: status.decided_up_to.0,
            applied_up_to: status.applied_up_to.0,
            stamp_unix_ms: status.stamp.0,
            watermark_unix_ms: status.watermark.0,
            outcome_count: status.outcome_count as u64,
            unfinished_count: status.unfinished_count as u64,
            hazard_count: status.hazard_count as u64,
            session_count: self.session_count as u64,
            admission: admission.to_owned(),
            admission_text,
            read_only: status.failure.unwrap_or_default(),
            peers: addresses
                .iter()
                .filter(|(id, _)| **id != replica)
                .map(peer)
                .collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            process_id: std::process::id(),
            log_write_count: self.log_write_count,
            warnings,
            databases: databases.iter().map(database).collect(),
            database_count,
            members,
            checkpoint_up_to: status.checkpoint_up_to.0,
            protocol_version: status.version.0,
        }
    }
}

fn place(place: MemberPlace) -> &'static str {
    match place {
        MemberPlace::Voter => "voter",
        MemberPlace::Learner => "learner",
        MemberPlace::Refused => "refused",
        MemberPlace::Applicant => "applicant",
    }
}

/// What an operator has to know.
fn warnings(status: &Status) -> Vec<String> {
    let mut all: Vec<_> = own_warnings(status).collect();
    if status.role == RoleName::Serving {
        all.extend(common_warnings(status));
    }
    all
}

/// Warnings about this replica.
fn own_warnings(status: &Status) -> impl Iterator<Item = String> {
    let checkpoint = status.checkpoint_failure.as_ref().map(|text| {
        format!(
            "the last checkpoint could not be written, and the log grows until the next one is: {text}. It takes room for one more copy of the \
             state beside all that is in the data directory"
        )
    });
    let unreadable = (status.unreadable_count > 0).then(|| {
        format!(
            "{} entries of its log cannot be read here, and are asked of the other replicas: the disk may be failing",
            status.unreadable_count
        )
    });
    // A replica that differs from most has a failure, which says so.
    let is_open = status.failure.is_none() && !status.differing.is_empty();
    let differing = is_open.then(|| {
        format!(
            "replica {} has come to another state than this one with the same log, and nobody knows yet whose is right: start all replicas, and \
             whoever differs from most stops answering and says what to do",
            list(&status.differing)
        )
    });
    [checkpoint, unreadable, differing].into_iter().flatten()
}

/// Warnings about the whole coordinator. Only its leader gives them, so that each appears once.
fn common_warnings(status: &Status) -> impl Iterator<Item = String> {
    let full = status.room_taken >= status.outcome_count_max;
    let full = full.then(|| full_register(status));
    let restored = status.lost.is_some().then(|| {
        "this cluster was restored from a backup: transactions that began since then and have no outcome wait for an operator. `synod \
         restore check` shows them; `synod restore release --author YOU --reason WHY` ends that"
            .to_owned()
    });
    let all = full.into_iter().chain(clocks(status));
    all.chain(restored).chain(older_programs(status))
}

/// Which replicas have yet to be upgraded.
fn older_programs(status: &Status) -> Option<String> {
    let older = |than: ProtocolVersion| {
        let members = status.members.iter();
        let older = members.filter(|one| one.version.is_some_and(|known| known < than));
        let older: Vec<_> = older.map(|one| one.replica).collect();
        (!older.is_empty()).then(|| list(older))
    };
    if let Some(replicas) = older(status.version) {
        return Some(format!(
            "the program of replica {replicas} is too old for the log, and follows it no further: install the one that this replica runs"
        ));
    }
    older(status.newest_version).map(|replicas| {
        format!(
            "replica {replicas} runs an older program than this one: upgrade it as well. Until then the older program can still be put back"
        )
    })
}

/// Warns if the clocks and the log's time differ so much that an operator has to act.
fn clocks(status: &Status) -> Option<String> {
    let confirm = "`synod clock confirm --author YOU --reason WHY`";
    if status.watermark_ahead_ms > 0 {
        let then = match status.watermark_ahead_ms < SET_BACK_MS_MIN {
            true => "then wait for so long".to_owned(),
            false => format!("then {confirm} sets the log's time back"),
        };
        return Some(format!(
            "the log's time is {} ahead of this machine's clock, and new transactions are refused as too old: the clock \
             is behind, or clocks were ahead for long. Set them right; {then}",
            span(status.watermark_ahead_ms)
        ));
    }
    if let Some(ahead_ms) = status.clock_unconfirmed_ms {
        return Some(format!(
            "this machine's clock is {} ahead of the log, too far to be believed: transactions that begin by such a time are refused. Set \
             the clocks right; or, if they are, confirm them: {confirm}",
            span(ahead_ms)
        ));
    }
    (status.clock_leap_ms > CLOCK_LEAP_MS_MIN).then(|| {
        format!(
            "this machine's clock has leapt ahead by {} while the replica ran. The log's time follows within the hour, or at once after \
             {confirm}; if the clock is wrong, set it right before",
            span(status.clock_leap_ms)
        )
    })
}

/// A length of time, as precise as it matters.
fn span(length_ms: u64) -> String {
    match length_ms.div_ceil(60_000) {
        minutes @ ..120 => format!("{minutes} min"),
        minutes @ ..2_880 => format!("{} h", minutes / 60),
        minutes => format!("{} days", minutes / 1_440),
    }
}

fn full_register(status: &Status) -> String {
    let Status {
        outcome_count,
        unfinished_count,
        room_in_ms,
        ..
    } = status;
    let refused = "and new transactions are refused as overloaded";
    // If unfinished commits take most of the room, a larger register would soon be full, too.
    if unfinished_count * WHOLE_ROOM > status.outcome_count_max / 2 {
        return format!(
            "the register is full, {refused}: {unfinished_count} commits wait for a database, and each takes the room of {WHOLE_ROOM} others \
             until that has confirmed it. Start the service that `synod txn list --in-doubt` names"
        );
    }
    let room = match room_in_ms {
        Some(room_in_ms) => format!(
            "in {} min the first ones are forgotten",
            room_in_ms.div_ceil(60_000)
        ),
        None => "none of them will be forgotten soon".to_owned(),
    };
    format!(
        "the register is full with {outcome_count} outcomes, {refused}: {room}; raise `outcome_count_max` if this is the usual load. \
         {unfinished_count} are commits that a database has not acknowledged (`synod txn list --unfinished`): each takes the room of \
         {WHOLE_ROOM}, and stays until it has"
    )
}

fn database(status: &DatabaseStatus) -> v1::DatabaseStatus {
    v1::DatabaseStatus {
        resource: Bytes::copy_from_slice(&status.database.id.0),
        resource_name: status.database.name.to_string(),
        session_count: status.session_count as u64,
        unacknowledged_count: status.unacknowledged_count as u64,
        hazard_count: status.hazard_count as u64,
    }
}

/// What helps a replica that was refused, or is no member.
pub(crate) fn advice(status: &Status, replica: ReplicaId) -> Option<String> {
    let text = match status.is_newcomer {
        true => format!("`synod member add {replica} --author WHO --reason WHY` has the replica join"),
        false => format!(
            "if this is the directory to go on with, `synod member readmit {replica} --author WHO --reason WHY` has the replica take part again"
        ),
    };
    status.is_applicant.then_some(text)
}

/// The admission as one word, and a sentence that explains it.
fn admission(
    admission: Admission,
    advice: Option<String>,
    members: &[MemberStatus],
) -> (&'static str, String) {
    match admission {
        Admission::Admitted => ("admitted", String::new()),
        Admission::Pending { kept_out_by, .. } if !kept_out_by.is_empty() => {
            let text = format!(
                "waits, since replica {} still hears another process of this replica: if two run, on copies of one directory, \
                 stop one; if the other has just ended, this one is let in within seconds",
                list(kept_out_by)
            );
            ("pending", text)
        }
        Admission::Pending { consistent, .. } => {
            let voters = members.iter().filter(|one| one.place != MemberPlace::Learner);
            let silent = voters
                .map(|one| one.replica)
                .filter(|id| !consistent.contains(id));
            let text = format!(
                "waits to hear from replica {} that its directory is the one they know; a directory that was never \
                 admitted waits for all of them, any other for a majority",
                list(silent)
            );
            ("pending", text)
        }
        Admission::Refused { contradiction } => {
            let texts = [Some(contradiction), advice];
            let texts: Vec<_> = texts.into_iter().flatten().collect();
            ("refused", texts.join("; "))
        }
    }
}

/// A new leader that still applies earlier entries of the log does not serve yet, so it is shown as a candidate.
fn role(role: RoleName) -> &'static str {
    match role {
        RoleName::Serving => "leader",
        RoleName::Leading | RoleName::Candidate => "candidate",
        RoleName::Follower => "follower",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower without any problem.
    fn healthy() -> Status {
        Status {
            role: RoleName::Follower,
            leader: Some(ReplicaId(1)),
            ballot: Default::default(),
            decided_up_to: Default::default(),
            applied_up_to: Default::default(),
            lineage: None,
            version: ProtocolVersion::NEWEST,
            newest_version: ProtocolVersion::NEWEST,
            stamp: Default::default(),
            watermark: Default::default(),
            clock_unconfirmed_ms: None,
            clock_leap_ms: 0,
            watermark_ahead_ms: 0,
            lost: None,
            outcome_count: 0,
            room_taken: 0,
            outcome_count_max: 10_000,
            room_in_ms: Some(539_000),
            unfinished_count: 3,
            hazard_count: 0,
            session_count: 0,
            admission: Admission::Admitted,
            is_applicant: false,
            is_newcomer: false,
            members: Vec::new(),
            failure: None,
            unreadable_count: 0,
            checkpoint_up_to: Default::default(),
            checkpoint_failure: None,
            differing: Default::default(),
            connected: Default::default(),
        }
    }

    #[track_caller]
    fn assert_warns(status: &Status, says: &[&str]) {
        let text = warnings(status).concat();
        for said in says {
            assert!(text.contains(said), "{said}: {text}");
        }
    }

    #[test]
    fn what_is_wrong_is_said_with_what_to_do() {
        let full = Status {
            role: RoleName::Serving,
            outcome_count: 9_943,
            room_taken: 10_000,
            ..healthy()
        };
        assert_warns(
            &full,
            &[
                "full with 9943 outcomes",
                "in 9 min",
                "`outcome_count_max`",
                "3 are commits",
            ],
        );
        let away = Status {
            unfinished_count: 990,
            ..full.clone()
        };
        assert_warns(&away, &["990 commits wait", "`synod txn list --in-doubt`"]);
        let leader = Status {
            room_taken: 9_999,
            ..full
        };
        assert_eq!(warnings(&leader), Vec::<String>::new());
        let clocks = Status {
            clock_unconfirmed_ms: Some(400 * 86_400_000),
            ..leader.clone()
        };
        assert_warns(&clocks, &["is 400 days ahead", "`synod clock confirm"]);
        let ahead = |watermark_ahead_ms| Status {
            watermark_ahead_ms,
            ..clocks.clone()
        };
        assert_warns(&ahead(SET_BACK_MS_MIN), &["`synod clock confirm"]);
        // The log would refuse to be set back.
        assert_warns(&ahead(SET_BACK_MS_MIN - 1), &["then wait for so long"]);
        let member = |id, version| MemberStatus {
            replica: ReplicaId(id),
            place: MemberPlace::Voter,
            decided_up_to: None,
            version: Some(version),
        };
        let older = ProtocolVersion::NEWEST;
        let newer = ProtocolVersion(older.0 + 1);
        let upgraded_in_part = Status {
            version: older,
            newest_version: newer,
            members: vec![member(1, newer), member(2, older)],
            ..leader
        };
        assert_warns(&upgraded_in_part, &["replica 2 runs an older program"]);
        let upgraded = Status {
            version: newer,
            ..upgraded_in_part
        };
        assert_warns(&upgraded, &["the program of replica 2 is too old"]);
    }

    /// A follower leaves warnings about the whole coordinator to the leader.
    #[test]
    fn a_follower_warns_of_itself() {
        let mut status = healthy();
        assert_eq!(warnings(&status), Vec::<String>::new());
        status.checkpoint_failure = Some("no space left on device".to_owned());
        status.unreadable_count = 3;
        status.differing = [ReplicaId(2)].into();
        assert_eq!(warnings(&status).len(), 3);
        assert_warns(
            &status,
            &[
                "no space left",
                "3 entries",
                "replica 2 has come to another state",
            ],
        );
    }

    #[test]
    fn who_is_not_admitted_says_why() {
        let members = [1, 2, 3].map(|id| MemberStatus {
            replica: ReplicaId(id),
            place: MemberPlace::Voter,
            decided_up_to: None,
            version: None,
        });
        assert_eq!(
            admission(Admission::Admitted, None, &members),
            ("admitted", String::new())
        );
        let (state, text) = admission(
            Admission::Pending {
                consistent: [ReplicaId(1)].into(),
                kept_out_by: [].into(),
            },
            None,
            &members,
        );
        assert_eq!(
            (state, text.starts_with("waits to hear from replica 2, 3 that")),
            ("pending", true),
            "{text}"
        );
        let (state, text) = admission(
            Admission::Pending {
                consistent: [ReplicaId(1), ReplicaId(3)].into(),
                kept_out_by: [ReplicaId(2)].into(),
            },
            None,
            &members,
        );
        assert_eq!(
            (state, text.starts_with("waits, since replica 2 still hears")),
            ("pending", true),
            "{text}"
        );
        let refused = Admission::Refused {
            contradiction: "the directory was wiped".to_owned(),
        };
        let (state, text) = admission(refused.clone(), None, &members);
        assert_eq!((state, text.as_str()), ("refused", "the directory was wiped"));
        let (_, text) = admission(refused, Some("`synod member readmit 3`".to_owned()), &members);
        assert!(text.contains("`synod member readmit 3`"), "{text}");
    }
}
