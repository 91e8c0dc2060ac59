//! Keeps the table of supported libraries in an SDK's guide equal to what its adapters load.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use synod_rigs::process::ChildProcess;

use crate::{Adapter, Engine};

/// A runtime can take long to load its libraries on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// How one library is tested.
#[derive(Debug, Default, PartialEq)]
struct Coverage {
    versions: BTreeSet<String>,
    /// Empty unless it is a database library.
    databases: BTreeSet<String>,
}

/// Panics unless the guide's table has exactly the libraries, versions and databases that the adapters report.
pub async fn check_guide(guide: &str, adapters: &[Adapter]) {
    let documented = parse_table(guide);
    let tested = ask_adapters(adapters).await;
    let mut differences = Vec::new();
    for library in BTreeSet::from_iter(documented.keys().chain(tested.keys())) {
        let (in_guide, in_tests) = (documented.get(library), tested.get(library));
        if in_guide != in_tests {
            differences.push(format!(
                "{library}: the guide has {in_guide:?}, and the tests {in_tests:?}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

fn parse_table(guide: &str) -> BTreeMap<String, Coverage> {
    let (_, section) = guide
        .split_once("\n# Supported libraries\n")
        .expect("the guide has the page \"Supported libraries\"");
    let rows = section
        .lines()
        .skip_while(|line| !line.starts_with("|-"))
        .skip(1)
        .take_while(|line| line.starts_with('|'));
    rows.map(parse_row).collect()
}

fn parse_row(row: &str) -> (String, Coverage) {
    let cells = Vec::from_iter(row.split('|').map(str::trim));
    let ["", library, _supported, versions, databases, ""] = cells[..] else {
        panic!("the row does not have four columns: {row}");
    };
    let items = |cell: &str| cell.split_terminator(", ").map(str::to_owned).collect();
    let coverage = Coverage {
        versions: items(versions),
        databases: items(databases),
    };
    (library.replace('`', ""), coverage)
}

async fn ask_adapters(adapters: &[Adapter]) -> BTreeMap<String, Coverage> {
    let mut tested = BTreeMap::<String, Coverage>::new();
    for adapter in adapters {
        let database = match adapter.engine {
            Engine::Postgres => "PostgreSQL",
            Engine::MariaDb => "MariaDB",
            Engine::MySql => "MySQL",
        };
        let report = loaded_versions(adapter).await;
        for (kind, database) in [("database", Some(database)), ("other", None)] {
            for (library, version) in report[kind].as_object().expect("an object of versions") {
                let version = version.as_str().filter(|version| !version.is_empty());
                let coverage = tested.entry(library.clone()).or_default();
                coverage.versions.extend(version.map(str::to_owned));
                coverage.databases.extend(database.map(str::to_owned));
            }
        }
    }
    tested
}

async fn loaded_versions(adapter: &Adapter) -> Value {
    let mut command = (adapter.command)();
    command
        .arg("--versions")
        .env("INTEGRATION", adapter.integration)
        .stderr(Stdio::piped());
    let output = ChildProcess::spawn(adapter.integration, command)
        .output(START_TIMEOUT)
        .await;
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("{} did not print its versions: {output:?}", adapter.integration))
}
