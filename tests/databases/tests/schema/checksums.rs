//! Which tables and routines the library accepts.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use sha2::{Digest as _, Sha256};
use synod::resource::{ResourceError, RetryAdvice};
use synod::stores::mysql::MySqlOptions;
use synod::stores::postgres::PostgresOptions;
use synod_conformance::PrivateServer;

use super::Release::{self, Current, Next};
use super::{BEFORE_FIRST_RELEASE, next_version, sql};
use crate::database_cli::database;

/// The output of `sha256sum` in `participant/src/stores`.
const PINNED: &str = include_str!("released.sha256");

fn pinned() -> BTreeMap<&'static str, &'static str> {
    let lines = PINNED.lines().map(|line| line.split_once("  ").unwrap());
    lines.map(|(checksum, file)| (file, checksum)).collect()
}

async fn open(url: &str, release: Release) -> Result<(), ResourceError> {
    let (mut postgres, mut mysql) = (PostgresOptions::default(), MySqlOptions::default());
    if release == Next {
        postgres = postgres.next_migration(include_str!("../../src/next_migration/postgres.sql"));
        mysql = mysql.next_migration(include_str!("../../src/next_migration/mysql.sql"));
    }
    match url.starts_with("postgres:") {
        true => postgres.open(url).await.map(drop),
        false => mysql.open(url).await.map(drop),
    }
}

async fn assert_rejected(url: &str, release: Release, expected: &str) {
    let error = open(url, release).await.expect_err(expected);
    assert!(error.to_string().contains(expected), "{error}");
    assert_eq!(error.retry_advice(), RetryAdvice::Permanent);
}

#[test] // Covers J9.
fn released_migrations_and_routines_are_unchanged() {
    let stores = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../participant/src/stores");
    let mut unseen = pinned();
    for directory in ["postgres", "postgres/migrations", "mysql", "mysql/migrations"] {
        let paths = fs::read_dir(stores.join(directory))
            .unwrap()
            .map(|entry| entry.unwrap().path());
        for path in paths.filter(|path| path.extension() == Some("sql".as_ref())) {
            let file = path.strip_prefix(&stores).unwrap().to_str().unwrap();
            let checksum = hex::encode(Sha256::digest(fs::read(&path).unwrap()));
            assert_eq!(
                unseen.remove(file),
                Some(&*checksum),
                "{file} is new or has been edited. After an edit, every existing database would be rejected: add a \
                 migration instead, or raise a MySQL procedure's version. Then update released.sha256"
            );
        }
    }
    assert!(unseen.is_empty(), "released files are missing: {unseen:?}");
}

/// Follows a database from its setup by an administrator to a release that is too new.
async fn check_versions(server: &PrivateServer, first_migration: &str) {
    let url = server.create_database("versions").unwrap();
    let (scheme, _) = url.split_once("://").unwrap();
    let (script, _) = database(&["schema", &format!("{scheme}://")], 0).await;
    server.sql(&script, Some("versions")).unwrap();
    open(&url, Current).await.unwrap();
    assert_eq!(
        sql(&url, "SELECT checksum_1 FROM synod_schema").await,
        [pinned()[first_migration]]
    );

    sql(&url, "UPDATE synod_schema SET checksum_1 = 'other'").await;
    for release in [Current, Next] {
        assert_rejected(&url, release, "has the checksum other").await;
    }
    sql(&url, "UPDATE synod_schema SET checksum_1 = DEFAULT").await;
    tokio::try_join!(open(&url, Next), open(&url, Next), open(&url, Current)).unwrap();

    // What a dump of the schema alone restores, if another build has applied the next migration.
    let next = next_version(&url);
    let dump = format!(
        "DELETE FROM synod_schema; DELETE FROM synod_resource; \
         ALTER TABLE synod_schema ALTER COLUMN checksum_{next} SET DEFAULT 'other'"
    );
    sql(&url, &dump).await;
    open(&url, Current)
        .await
        .expect("this build does not know that migration");
    assert_rejected(&url, Next, &format!("migration {next} of the `synod_…` tables")).await;

    sql(
        &url,
        &format!("UPDATE synod_schema SET oldest_compatible_{next} = {next}"),
    )
    .await;
    assert_rejected(
        &url,
        Current,
        &format!(
            "require schema version {next}, but this build supports only up to {}",
            next - 1
        ),
    )
    .await;

    sql(&url, BEFORE_FIRST_RELEASE).await;
    assert_rejected(&url, Current, "a build before Synod 0.1.0").await;
    // A client that ignores errors would get this far with the setup script.
    for statement in script
        .split(";\n")
        .filter(|statement| statement.contains("synod_schema ("))
    {
        sql(&url, statement).await;
    }
    assert_rejected(&url, Current, "a build before Synod 0.1.0").await;
    sql(&url, "DROP TABLE synod_schema, synod_resource").await;
    assert_rejected(&url, Current, "no recorded checksum").await;
}

#[tokio::test] // Covers J9.
async fn postgres_tables_need_the_checksums_of_this_build() {
    check_versions(&crate::postgres::SERVER, "postgres/migrations/0001_initial.sql").await;
}

#[tokio::test] // Covers J9.
async fn mysql_tables_need_the_checksums_of_this_build() {
    check_versions(&crate::mysql::SERVER, "mysql/migrations/0001_initial.sql").await;
}

#[tokio::test] // Covers J9.
async fn postgres_role_of_the_previous_release_needs_no_new_privileges() {
    let admin = crate::postgres::SERVER.create_database("previous_role").unwrap();
    let url = format!("postgres://previous@{}", admin.rsplit_once('@').unwrap().1);
    let script = PostgresOptions::default().ddl(Some("previous"));
    sql(&admin, &format!("CREATE USER previous; {script}")).await;
    assert_rejected(&url, Next, "run that migration and the grants").await;
    open(&admin, Next).await.unwrap();
    open(&url, Current).await.unwrap();

    assert_rejected(&url, Next, "lacks privileges on `synod_priority").await;
    sql(&admin, "GRANT ALL ON synod_priority TO previous").await;
    assert_rejected(&url, Next, "lacks privileges on `synod_priority_priority_seq`").await;
}

#[tokio::test] // Covers J9.
async fn second_postgres_migration_keeps_the_grants_and_waits_for_no_branch() {
    let admin = crate::postgres::SERVER.create_database("first_version").unwrap();
    let url = format!("postgres://First@{}", admin.rsplit_once('@').unwrap().1);
    let script = PostgresOptions::default().ddl(Some("First"));
    let (first_migration, rest) = script.split_once("-- Migration 2").unwrap();
    let grants = &rest[rest.find("GRANT USAGE ON SCHEMA").unwrap()..];
    let setup = "CREATE USER \"First\"; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC;";
    sql(&admin, &format!("{setup} {first_migration} {grants}")).await;
    let previous_branch = |number: u32| {
        format!(
            "BEGIN; CALL synod.synod_end_work(hashtextextended('first_version/First/First', 0), \
             decode(repeat('77', 16), 'hex'), {number}, 1); PREPARE TRANSACTION 'first_version_{number}'"
        )
    };
    sql(&url, &previous_branch(1)).await;

    assert_rejected(&url, Current, "migration 2 failed").await;
    open(&admin, Current).await.unwrap();
    open(&url, Current).await.unwrap();

    assert_eq!(
        sql(&url, "SELECT oldest_compatible_2 FROM synod_schema").await,
        ["1"]
    );
    sql(&url, &previous_branch(2)).await;
    for number in [1, 2] {
        sql(&url, &format!("COMMIT PREPARED 'first_version_{number}'")).await;
    }
}

#[tokio::test] // Covers J9.
async fn eighth_postgres_migration_keeps_the_grants_and_the_previous_agents_branches() {
    let admin = crate::postgres::SERVER
        .create_database("seventh_version")
        .unwrap();
    let url = format!("postgres://seventh@{}", admin.rsplit_once('@').unwrap().1);
    let script = PostgresOptions::default().ddl(Some("seventh"));
    let (earlier_migrations, rest) = script.split_once("-- Migration 8").unwrap();
    let grants = &rest[rest.find("GRANT USAGE ON SCHEMA").unwrap()..];
    let setup = "CREATE USER seventh; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC;";
    sql(&admin, &format!("{setup} {earlier_migrations} {grants}")).await;
    let previous_branch = |number: u32| {
        format!(
            "BEGIN; SET LOCAL application_name = 'synod:1000ms 7'; SELECT 1 WHERE NOT synod.synod_finish_work(7, \
             hashtextextended('seventh_version/seventh/seventh', 0), decode(repeat('77', 16), 'hex'), {number}, 1); \
             PREPARE TRANSACTION 'seventh_version_{number}'"
        )
    };
    sql(&url, &previous_branch(1)).await;

    assert_rejected(&url, Current, "migration 8 failed").await;
    open(&admin, Current).await.unwrap();
    open(&url, Current).await.unwrap();

    sql(&url, &previous_branch(2)).await;
    for number in [1, 2] {
        sql(&url, &format!("COMMIT PREPARED 'seventh_version_{number}'")).await;
    }
    let markers = "SELECT call_number FROM synod_branch ORDER BY call_number";
    assert_eq!(sql(&url, markers).await, ["1", "2"]);
}

#[tokio::test] // Covers J9.
async fn interrupted_first_migration_is_completed_on_mysql() {
    let url = crate::mysql::SERVER.create_database("interrupted_setup").unwrap();
    let script = MySqlOptions::default().ddl(None);
    let statements: Vec<_> = script.split_inclusive(";\n").take(4).collect();
    sql(&url, &statements.concat()).await;
    open(&url, Current).await.unwrap();
}

/// An administrator replaces a procedure by dropping it first. A process that starts in between must not fill the gap.
#[tokio::test] // Covers J9.
async fn previous_release_does_not_create_its_mysql_procedures_beside_newer_tables() {
    let url = crate::mysql::SERVER.create_database("newer_procedures").unwrap();
    open(&url, Next).await.unwrap();
    sql(&url, "DROP PROCEDURE synod_publish").await;
    open(&url, Current).await.unwrap();
    let comments = "SELECT routine_comment FROM information_schema.routines WHERE routine_schema = DATABASE() \
                    ORDER BY routine_name";
    let remaining = [("mysql/lock_topic.sql", 1), ("mysql/publish_many.sql", 2)]
        .map(|(file, version)| format!("Synod procedure version {version}, checksum {}", pinned()[file]));
    assert_eq!(sql(&url, comments).await, remaining);
}
