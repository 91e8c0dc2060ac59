//! Runs a program without Synod, in one local transaction per database.

use synod_sdk_tests::World;
use synod_sdk_tests::sql::Sql;

use super::program::{Action, Handler, Mode, Program, ROW_COUNT, Reads, read_sql};
use super::services::DATABASES;

pub(super) struct Reference {
    connections: Vec<Sql>,
}

impl Reference {
    pub(super) async fn connect(world: &World) -> Self {
        let mut connections = Vec::new();
        for database in DATABASES {
            connections.push(Sql::connect(&world.database_url(database)).await.unwrap());
        }
        Self { connections }
    }

    /// Returns the program's rows in all databases.
    pub(super) async fn rows(&mut self, table: &str, program: &Program) -> Vec<String> {
        let first = program.seed * ROW_COUNT;
        let end = first + ROW_COUNT;
        self.run_everywhere(&format!(
            "SELECT value FROM {table} WHERE id >= {first} AND id < {end} ORDER BY id"
        ))
        .await
    }

    /// Returns whether the program commits with these results, for some order of its parallel calls.
    pub(super) async fn can_produce(&mut self, program: &Program, reads: &Reads, rows: &[String]) -> bool {
        if program.initiator.has_undiscarded_failure() {
            return false;
        }
        let max_pair_count = (program.handler_count - 1) / 2;
        for mut order in 0..1 << max_pair_count {
            self.run_everywhere("BEGIN").await;
            let expected_reads = self.run(&program.initiator, &mut order).await;
            let expected_rows = self.rows("expected", program).await;
            self.run_everywhere("ROLLBACK").await;
            if expected_reads == *reads && expected_rows == rows {
                return true;
            }
        }
        false
    }

    /// Each pair of parallel calls takes one bit of `order`.
    async fn run(&mut self, handler: &Handler, order: &mut u32) -> Reads {
        let savepoint = format!("SAVEPOINT call_{}", handler.number);
        if handler.is_discarded {
            self.run_everywhere(&savepoint).await;
        }
        let mut reads = Reads::new();
        for action in &handler.actions {
            let connection = &mut self.connections[handler.service];
            match action {
                Action::Read(row) => {
                    let value = match handler.mode {
                        Mode::StaleReads => vec!["0".to_owned()],
                        _ => connection.run(&read_sql("expected", *row)).await.unwrap(),
                    };
                    reads.entry(handler.number).or_default().extend(value);
                }
                Action::Write(row) => drop(
                    connection
                        .run(&handler.write_sql("expected", *row))
                        .await
                        .unwrap(),
                ),
                Action::Calls(callees) => {
                    let mut callees = Vec::from_iter(callees);
                    if callees.len() == 2 {
                        callees.rotate_left(*order as usize & 1);
                        *order >>= 1;
                    }
                    for callee in callees {
                        reads.extend(Box::pin(self.run(callee, order)).await);
                    }
                }
            }
        }
        if handler.is_discarded {
            self.run_everywhere(&format!("ROLLBACK TO {savepoint}")).await;
            reads.clear();
        }
        reads
    }

    async fn run_everywhere(&mut self, sql: &str) -> Vec<String> {
        let mut values = Vec::new();
        for connection in &mut self.connections {
            values.extend(connection.run(sql).await.unwrap());
        }
        values
    }
}
