//! A service that a scenario drives by hand: the real session core on a real redb database, whose disk can be replaced.

use crate::actors::SessionTransport;

use crate::clocks::{SIMULATION_EPOCH, true_wall};
use crate::identities::subject;
use crate::script::{branch, cluster_id, prepare};
use crate::world::World;
use futures::FutureExt as _;
use std::collections::VecDeque;
use synod::resource::{BranchContext, BranchState, ResourceError, ResourceManager as _};
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod_conformance::MemoryDisk;
use synod_participant_core::session::{ConnectionId, Session, SessionConfig, SessionEffect, SessionInput};
use synod_participant_core::{Now, Timestamp};
use synod_proto::auth::Role;
use synod_proto::command::BranchRef;
use synod_proto::ids::{BranchId, Gtid, InstanceId, ResourceId, SessionId};
use synod_proto::session::Outcome;

pub(super) struct Service {
    pub(super) resource: ResourceId,
    pub(super) disk: MemoryDisk,
    redb: RedbDatabase,
    session: Session,
    stream: Option<(ConnectionId, SessionId)>,
    inputs: VecDeque<SessionInput>,
}

/// Runs an operation of an inline database on a healthy disk.
fn run<T>(operation: impl Future<Output = Result<T, ResourceError>>) -> T {
    let result = operation
        .now_or_never()
        .expect("an inline operation does not wait");
    result.expect("the disk is healthy")
}

fn open(disk: &MemoryDisk, resource: ResourceId) -> RedbDatabase {
    let disk = disk.clone();
    let options = RedbOptions::default()
        .inline()
        .clock(|| SIMULATION_EPOCH)
        .random(move |bytes| {
            bytes.copy_from_slice(&resource.0[..bytes.len()]);
            Ok(())
        });
    options
        .open_backend(move || disk.backend())
        .expect("the disk is healthy")
}

impl Service {
    /// Starts a process on this disk.
    pub(super) fn start(world: &World, resource: ResourceId, disk: MemoryDisk) -> Self {
        let redb = open(&disk, resource);
        run(redb.identity(Some(cluster_id(world))));
        let config = SessionConfig {
            ping_interval: None,
            ..SessionConfig::new(vec!["http://leader:1".to_owned()])
        };
        let attach = SessionInput::Attach {
            resource: resource.into(),
            restore_count: 0,
            server: redb.ledger().map(|ledger| ledger.server()),
        };
        Self {
            resource,
            disk,
            redb,
            session: Session::new(config, InstanceId(resource.0), 1),
            stream: None,
            inputs: VecDeque::from([attach]),
        }
    }

    /// Replaces the database under the running process.
    pub(super) fn fail_over(&mut self, disk: MemoryDisk) {
        (self.redb, self.disk) = (open(&disk, self.resource), disk);
        let server = self.redb.ledger().expect("redb is a built-in store").server();
        let resource = self.resource;
        self.inputs
            .push_back(SessionInput::ServerSeen { resource, server });
    }

    pub(super) fn disconnect(&mut self, world: &mut World) {
        if let Some((connection, session)) = self.stream.take() {
            world.close_session(session);
            let reason = "closed by the scenario".to_owned();
            self.inputs.push_back(SessionInput::Lost { connection, reason });
        }
    }

    pub(super) fn prepare(&mut self, world: &mut World, gtid: Gtid, part: &BranchRef) {
        let context = BranchContext {
            branch: branch(gtid, part),
            cluster_id: cluster_id(world),
            deadline: gtid.began_at().plus(3_000),
        };
        run(async {
            let mut tx = self.redb.begin(&context).await?;
            tx.put("rows", gtid.to_string(), [1]).await?;
            self.redb.prepare(&context, tx).await
        });
        prepare(world, gtid, part);
        let resource = self.resource;
        self.inputs
            .push_back(SessionInput::Prepared { resource, context });
    }

    /// Returns a branch's state by its row, which outlasts its commit marker.
    pub(super) fn state(&self, branch: BranchId) -> BranchState {
        let snapshot = self.redb.snapshot().expect("the disk is healthy");
        match snapshot.get("rows", branch.gtid.to_string()).expect("readable") {
            Some(_) => BranchState::Committed,
            None if run(self.redb.status(&branch)) == BranchState::Prepared => BranchState::Prepared,
            None => BranchState::Aborted,
        }
    }

    pub(super) fn has_loss(&self) -> bool {
        self.session
            .clearance(self.resource)
            .is_some_and(|clearance| clearance.loss.is_some())
    }

    /// Processes all responses, timers and results that are due.
    pub(super) fn turn(&mut self, world: &mut World) {
        if let Some((connection, session)) = self.stream {
            let received = |response| SessionInput::Received {
                connection,
                response,
                leader: None,
            };
            self.inputs
                .extend(world.take_responses(session).into_iter().map(received));
        }
        self.inputs.push_back(SessionInput::Tick);
        let now = Now {
            monotonic: Timestamp(world.now()),
            wall: true_wall(world.now()),
        };
        while let Some(input) = self.inputs.pop_front() {
            for effect in self.session.step(now, input) {
                let result = self.apply(world, effect);
                self.inputs.extend(result);
            }
        }
    }

    fn apply(&mut self, world: &mut World, effect: SessionEffect) -> Option<SessionInput> {
        let resource = self.resource;
        match effect {
            SessionEffect::Connect { connection, .. } => {
                let service = subject(Role::Service, "test");
                let session = world.open_session_as(world.serving()?, service, SessionTransport::Stream);
                self.stream = Some((connection, session));
                Some(SessionInput::Opened { connection })
            }
            SessionEffect::Send(request) => {
                world.send_request(self.stream?.1, request);
                None
            }
            SessionEffect::Inspect {
                server, inspection, ..
            } => Some(SessionInput::Inspected {
                resource,
                server,
                inspection,
                found: Ok(run(self.redb.ledger()?.inspect(
                    inspection,
                    true_wall(world.now()),
                    self.redb.in_doubt(),
                ))),
            }),
            SessionEffect::Finish { branch, outcome, .. } => {
                // The checkers' model keeps the history in which nothing was lost.
                world.databases.finish(resource, branch, outcome);
                let finished = Ok(match outcome {
                    Outcome::Committed => run(self.redb.commit(&branch)),
                    Outcome::Aborted => run(self.redb.abort(&branch)),
                });
                Some(SessionInput::Finished {
                    branch,
                    outcome,
                    finished,
                })
            }
            SessionEffect::List { .. } => Some(SessionInput::Listed {
                resource,
                branches: Some(run(self.redb.in_doubt())),
            }),
            SessionEffect::Forget { watermark, .. } => {
                run(self.redb.forget(&watermark));
                None
            }
            SessionEffect::Prove { query_id, gtids, .. } => Some(SessionInput::Proved {
                resource,
                query_id,
                branches: run(self.redb.committed(&gtids)),
            }),
            _ => None,
        }
    }
}
