//! A differential test of call graphs (T26). Random programs run through the library and the agent, and in one local
//! transaction per database. Each must either fail and leave nothing, or read and write what the local transactions do.

mod program;
mod reference;
mod services;

use std::ops::Range;

use synod_sdk_tests::{Engine, World};

use crate::{adapter, mysql};
use program::{Program, ROW_COUNT};
use reference::Reference;
use services::{DATABASES, Keys, Services};

#[tokio::test] // Covers T26.
#[ignore = "needs PostgreSQL"]
async fn call_graphs_match_local_transactions_on_postgres() {
    check(Engine::Postgres, 300).await;
}

#[tokio::test] // Covers T26.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn call_graphs_match_local_transactions_on_mysql() {
    check(mysql(), 150).await;
}

#[tokio::test] // Covers T26.
#[ignore = "long"]
async fn many_call_graphs_match_local_transactions() {
    check(Engine::Postgres, 6000).await;
}

async fn check(engine: Engine, program_count: u32) {
    let mut world = World::without_apps(adapter(engine)).await;
    let services = Services::start(&mut world).await;
    let checked = compare(&world, &services, 0..program_count, Keys::Truthful).await;
    assert!(checked.mismatches.is_empty(), "{}", checked.mismatches[0]);
    let least = program_count / 5;
    assert!(
        checked.commit_count > least && checked.overlap_count > least / 2,
        "{checked:?}"
    );

    // A different key for every branch turns the check off. The comparison must notice that.
    let unchecked = compare(&world, &services, 10_000..10_060, Keys::Unique).await;
    assert_eq!(unchecked.overlap_count, 0);
    assert!(!unchecked.mismatches.is_empty(), "{unchecked:?}");
}

#[derive(Debug, Default)]
struct Comparison {
    commit_count: u32,
    overlap_count: u32,
    /// Describes each program that committed with wrong rows or reads.
    mismatches: Vec<String>,
}

async fn compare(world: &World, services: &Services, seeds: Range<u32>, keys: Keys) -> Comparison {
    // Each program has its own rows, so that it need not wait for the discarded branches of the previous one.
    let ids = seeds.start * ROW_COUNT..seeds.end * ROW_COUNT;
    let values = Vec::from_iter(ids.map(|id| format!("({id}, 0)"))).join(", ");
    for database in DATABASES {
        for table in ["actual", "expected"] {
            let create =
                format!("CREATE TABLE IF NOT EXISTS {table} (id INT PRIMARY KEY, value INT NOT NULL)");
            world
                .query(
                    database,
                    &format!("{create}; INSERT INTO {table} VALUES {values}"),
                )
                .await;
        }
    }

    let mut results = Vec::new();
    for program in seeds.map(Program::generate) {
        results.push((services.run(&program, keys).await, program));
    }
    world.settle().await;

    let mut reference = Reference::connect(world).await;
    let mut comparison = Comparison::default();
    for (result, program) in results {
        let rows = reference.rows("actual", &program).await;
        match result {
            Ok(reads) => {
                comparison.commit_count += 1;
                if !reference.can_produce(&program, &reads, &rows).await {
                    comparison
                        .mismatches
                        .push(format!("read {reads:?} and left {rows:?}: {program:#?}"));
                }
            }
            Err(error) => {
                comparison.overlap_count += u32::from(error.contains("overlapping branches"));
                assert!(!program.must_commit(), "{error}: {program:#?}");
                assert!(
                    rows.iter().all(|value| value == "0"),
                    "left {rows:?}: {program:#?}"
                );
            }
        }
    }
    comparison
}
