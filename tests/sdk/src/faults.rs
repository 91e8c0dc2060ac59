//! Kills and pauses every party, at each point of the protocol and at random.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use synod_rigs::process::{Signal, send_signal};
use synod_rigs::{assert_fastest_run_within, eventually};
use tokio::time::sleep;

use crate::rules::{count, independent, insert, return_to_first_agent};
use crate::tap::Point::{self, Reply, Request};
use crate::{Engine, World};

/// Each point, with the instance that passes it: 0 initiates, and 1 joins.
const POINTS: [(usize, Point); 9] = [
    (0, Reply("begin")),
    (0, Request("try")),
    (0, Reply("try")),
    (1, Reply("join")),
    (1, Request("end")),
    (1, Reply("end")),
    (0, Request("result")),
    (0, Request("end")),
    (0, Reply("end")),
];

const DEADLINE_MS: u64 = 3000;
const PAUSE: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug)]
pub enum Party {
    Application,
    Agent,
    Leader,
    Database,
}

/// What the adapters have reported, by the id that each transaction writes.
type Outcomes = BTreeMap<String, Value>;

/// Writes its id to both databases, runs a step, and publishes a message, whose key is the id up to its last `-`.
fn transfer(url: &str, id: &str) -> Value {
    let applied = json!([insert("a", &format!("applied-{id}"))]);
    let ops = json!([
        insert("a", id),
        { "step": id },
        { "call": url, "ops": [insert("b", id)] },
        { "publish": applied, "key": id.rsplit_once('-').unwrap().0, "database": "a" },
    ]);
    json!({ "ops": ops, "deadline_ms": DEADLINE_MS, "max_attempts": 1 })
}

/// Writes its id, which starts with `1` or `2`, to that many databases.
fn local_transfer(id: &str) -> Value {
    let mut ops = vec![insert("a", id)];
    ops.extend(id.starts_with('2').then(|| insert("b", id)));
    json!({ "ops": ops, "deadline_ms": DEADLINE_MS, "max_attempts": 1 })
}

impl World {
    /// Kills or pauses a party, calls `meanwhile`, and brings it back.
    pub(crate) async fn disrupt(
        &mut self,
        party: Party,
        index: usize,
        is_kill: bool,
        meanwhile: impl FnOnce(),
    ) {
        let leader = self.cluster.leader().await;
        let process = match party {
            Party::Application => self.apps[index].as_ref().unwrap().id(),
            Party::Agent => self.agents[index].as_ref().unwrap().id(),
            Party::Leader => self.cluster.process_id(leader),
            Party::Database => self.server_process().await,
        };
        if !is_kill {
            let children = std::fs::read_to_string(format!("/proc/{process}/task/{process}/children"))
                .unwrap_or_default();
            let all = format!("{process} {children}");
            // A child may have exited.
            let signal = |name| {
                std::process::Command::new("sh")
                    .args(["-c", &format!("kill -{name} {all}")])
                    .output()
            };
            signal("STOP").unwrap();
            meanwhile();
            sleep(PAUSE).await;
            return drop(signal("CONT").unwrap());
        }
        match party {
            Party::Application => self.apps[index].take().unwrap().kill().await,
            Party::Agent => self.agents[index].take().unwrap().kill().await,
            Party::Leader => self.cluster.kill(leader).await,
            Party::Database => self.server.kill().unwrap(),
        }
        meanwhile();
        match party {
            Party::Application => self.start_app(index).await,
            Party::Agent => self.start_agent(index).await,
            Party::Leader => self.cluster.start_replica(leader).await,
            Party::Database => self.server.start().unwrap(),
        }
    }

    async fn server_process(&self) -> u32 {
        let path = match self.adapter.engine {
            Engine::Postgres => "SELECT current_setting('data_directory') || '/postmaster.pid'",
            _ => "SELECT @@pid_file",
        };
        let file = std::fs::read_to_string(&self.query("a", path).await[0]).unwrap();
        file.lines().next().unwrap().parse().unwrap()
    }

    /// Waits until a transaction passes through both taps again.
    pub(crate) async fn recover(&self) {
        return_to_first_agent(self).await;
        self.post(1, "reset", &json!({})).await;
        let ops = json!({ "ops": [count(0), self.call([json!({ "sql": "SELECT 1", "database": "b" })])] });
        eventually("a commit", async || {
            self.initiate(0, &ops).await["outcome"] == "committed"
        })
        .await;
    }

    /// Checks that the ledgers agree with each other and with the outcomes.
    async fn verify_outcomes(&self, outcomes: &Outcomes) {
        for prefix in ["t", "2"] {
            let [a, b] = self.ledgers(prefix).await;
            assert_eq!(a, b);
        }
        let [rows, _] = self.ledgers("").await;
        for (id, response) in outcomes {
            let response = match response["outcome"].as_str().unwrap() {
                "unknown" => continue,
                "in_doubt" => {
                    &self
                        .post(1, "resolve", &json!({ "gtid": response["gtid"] }))
                        .await
                }
                _ => response,
            };
            assert_eq!(
                rows.contains(id),
                response["outcome"] == "committed",
                "{id}: {response}"
            );
        }
    }

    /// Also checks that messages and steps have followed.
    async fn verify(&self, outcomes: &Outcomes) {
        self.verify_outcomes(outcomes).await;
        let [a, _] = self.ledgers("t").await;
        let tables = ["synod_outbox", "synod_step_intent"].map(|table| self.system_table(table));
        let pending = tables
            .map(|table| format!("SELECT id FROM {table}"))
            .join(" UNION ALL ");
        eventually("every message and step has ended", async || {
            self.query("a", &pending).await.is_empty()
        })
        .await;
        let applied = self
            .query("a", "SELECT SUBSTRING(id, 9) FROM applied ORDER BY position")
            .await;
        assert_eq!(BTreeSet::from_iter(&applied), BTreeSet::from_iter(&a));
        let mut latest = BTreeMap::new();
        // A transaction whose outcome was unknown to its client may have committed after its successor.
        for id in applied
            .iter()
            .filter(|id| outcomes[*id]["outcome"] == "committed")
        {
            assert!(
                latest.insert(id.rsplit_once('-').unwrap().0, id) < Some(id),
                "{id} is out of order"
            );
        }
        let notes = self.peer.notes();
        let with = |event| BTreeSet::from_iter(notes.iter().filter_map(|note| note.strip_prefix(event)));
        let (committed, cancelled) = (BTreeSet::from_iter(a.iter().map(String::as_str)), with("cancel "));
        assert_eq!(with("confirm "), committed);
        assert!(
            cancelled.is_disjoint(&committed)
                && with("try ")
                    .difference(&committed)
                    .all(|id| cancelled.contains(id))
        );
    }

    /// Empties the ledgers, and records the order in which messages are applied from now on.
    async fn record_order(&self) {
        self.query("b", "DELETE FROM ledger").await;
        self.query("a", "DELETE FROM ledger; DROP TABLE IF EXISTS applied CASCADE")
            .await;
        self.peer.clear_notes();
        let script = match self.adapter.engine {
            Engine::Postgres => {
                "CREATE TABLE applied (position SERIAL, id TEXT); GRANT USAGE ON applied_position_seq TO shop; \
                 CREATE RULE log AS ON INSERT TO ledger \
                 WHERE NEW.id LIKE 'applied-%' DO ALSO INSERT INTO applied (id) VALUES (NEW.id)"
            }
            _ => {
                "CREATE TABLE applied (position SERIAL, id TEXT); CREATE TRIGGER IF NOT EXISTS log AFTER INSERT ON ledger FOR EACH ROW \
                 IF NEW.id LIKE 'applied-%' THEN INSERT INTO applied (id) VALUES (NEW.id); END IF"
            }
        };
        self.query("a", script).await;
    }
}

pub async fn check_each_point(world: &mut World, party: Party) {
    world.record_order().await;
    let mut outcomes = Outcomes::new();
    for (index, point) in POINTS {
        for is_kill in [false, true] {
            let mut responses = Vec::new();
            // On a busy machine, a transaction can miss its deadline before it gets there.
            loop {
                assert!(responses.len() < 5, "{point:?} was not reached: {responses:?}");
                let (id, reached) = (format!("t{}-0", outcomes.len()), world.taps[index].stop_at(point));
                let mut running = tokio::spawn(world.initiate(0, &transfer(&world.url(1), &id)));
                let (is_reached, response) = tokio::select! {
                    held = reached => {
                        world.disrupt(party, index, is_kill, || _ = held.unwrap().send(())).await;
                        (true, running.await.unwrap())
                    }
                    response = &mut running => (false, response.unwrap()),
                };
                outcomes.insert(id, response.clone());
                if is_reached {
                    break;
                }
                responses.push(response);
                world.taps[index].disarm();
                world.recover().await;
            }
            if is_kill {
                world.recover().await;
            }
        }
    }
    world.verify(&outcomes).await;
}

pub async fn check_at_random(world: &mut World, fault_count: u32) {
    world.record_order().await;
    let [is_done, has_committed] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let clients = Vec::from_iter(["t", "t", "t", "t", "1", "2"].into_iter().enumerate().map(
        |(client, kind)| {
            let (http, is_done, has_committed, own, other) = (
                world.http.clone(),
                is_done.clone(),
                has_committed.clone(),
                world.url(client % 2),
                world.url(1 - client % 2),
            );
            tokio::spawn(async move {
                let mut outcomes = Outcomes::new();
                while !is_done.load(Ordering::Relaxed) {
                    let id = format!("{kind}{client}-{:05}", outcomes.len());
                    let body = if kind == "t" {
                        transfer(&other, &id)
                    } else {
                        local_transfer(&id)
                    };
                    let request = http.post(format!("{own}/initiate")).json(&body);
                    let response = async { request.send().await?.json().await }.await;
                    let response: Value = response.unwrap_or_else(|_| json!({ "outcome": "unknown" }));
                    has_committed.fetch_or(
                        kind == "t" && response["outcome"] == "committed",
                        Ordering::Relaxed,
                    );
                    outcomes.insert(id, response);
                    sleep(Duration::from_millis(100)).await;
                }
                outcomes
            })
        },
    ));
    for _ in 0..fault_count {
        sleep(Duration::from_millis(fastrand::u64(300..1200))).await;
        let party =
            fastrand::choice([Party::Application, Party::Agent, Party::Leader, Party::Database]).unwrap();
        world
            .disrupt(party, fastrand::usize(..2), fastrand::u8(..4) > 0, || {})
            .await;
    }
    // On a busy machine, the faults may have left no time for one.
    eventually("a transfer commits", async || {
        has_committed.load(Ordering::Relaxed)
    })
    .await;
    is_done.store(true, Ordering::Relaxed);
    let outcomes: Outcomes = futures::future::join_all(clients)
        .await
        .into_iter()
        .flat_map(Result::unwrap)
        .collect();
    world.recover().await;
    world.verify(&outcomes).await;
}

/// Rows are free within 3 s of a killed initiator, and at the deadline of a paused one.
pub async fn check_rows_are_freed(world: &mut World) {
    for signal in [Signal::KILL, Signal::STOP] {
        assert_fastest_run_within(Duration::from_secs(3), async || {
            let deadline_ms = if signal == Signal::KILL { 30_000 } else { 1_000 };
            let ops = json!([
                independent("0"),
                count(0),
                world.call([independent("1"), count(1)])
            ]);
            let body = |_: &str| json!({ "ops": ops, "deadline_ms": deadline_ms, "max_attempts": 1 });
            let held = world.run_until(Request("end"), body).await.held;
            let (app, began_at) = (world.apps[0].as_ref().unwrap().id(), Instant::now());
            send_signal(app, signal);
            let held = (signal == Signal::STOP).then_some(held);
            world.query("a", "UPDATE counters SET count = count + 1").await;
            let elapsed = began_at.elapsed();
            drop(held);
            world.disrupt(Party::Application, 0, true, || {}).await;
            world.recover().await;
            elapsed
        })
        .await;
    }
}

/// Replacing the agents one after the other, as a rollout does, causes only retryable errors.
pub async fn check_rollout(world: &mut World) {
    let body = json!({ "ops": [independent("0"), count(0), world.call([independent("1"), count(1)]), { "sleep": 20 }], "max_attempts": 1 });
    let (is_done, request) = (
        Arc::new(AtomicBool::new(false)),
        world.http.post(format!("{}/initiate", world.url(0))).json(&body),
    );
    let stop = is_done.clone();
    let client = tokio::spawn(async move {
        while !stop.load(Ordering::Relaxed) {
            let response: Value = request
                .try_clone()
                .unwrap()
                .send()
                .await
                .unwrap()
                .json()
                .await
                .unwrap();
            assert!(
                response["outcome"] == "committed" || response["outcome"] == "retry",
                "{response}"
            );
        }
    });
    for index in [0, 1, 0] {
        sleep(Duration::from_millis(300)).await;
        assert_eq!(world.agents[index].take().unwrap().terminate().await, Some(0));
        world.start_agent(index).await;
    }
    is_done.store(true, Ordering::Relaxed);
    client.await.unwrap();
    world.recover().await;
}
