//! `synod-rebind`: an operator's command that binds the database of a service to another coordinator.
//!
//! It reads its arguments by hand: users of this library should not have to compile a parser.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::ExitCode;
use synod::BoxError;
use synod::resource::{Outcome, ResourceManager};
use synod::stores::Rebind;
use synod::stores::redb::{RedbFile, RedbResource};

const USAGE: &str = "\
usage: synod-rebind DATABASE --from OLD --to NEW --author NAME --reason TEXT [--commit BRANCH | --abort BRANCH]...

DATABASE belongs to a service that has ended: its redb file, or the URL of its PostgreSQL or MariaDB. OLD and NEW are coordinators, as
the service's error names them.

Name a branch only if the old coordinator is gone for good, so that nobody can tell its outcome any more. Look first at what the
other databases of its transaction did: a transaction that is committed here and aborted there is broken.";

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // Standard error may be closed, which changes nothing about the database.
    let say = |text: &str| drop(writeln!(std::io::stderr(), "{text}"));
    let Some((database, options)) = read(&arguments) else {
        say(USAGE);
        return ExitCode::from(2);
    };
    match rebind(database, &options).await {
        Ok(()) => {
            let to = options["--to"][0];
            drop(writeln!(
                std::io::stdout(),
                "the database belongs to coordinator {to} now"
            ));
            ExitCode::SUCCESS
        }
        Err(error) => {
            say(&format!("synod-rebind: {error}"));
            ExitCode::FAILURE
        }
    }
}

type Options<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// The database, and the values of each option.
fn read(arguments: &[String]) -> Option<(&str, Options<'_>)> {
    let (database, rest) = arguments.split_first()?;
    let mut options = Options::new();
    for pair in rest.chunks(2) {
        let [name, value] = pair else { return None };
        options.entry(name).or_default().push(value);
    }
    let once = ["--from", "--to", "--author", "--reason"];
    let is_known = |(name, values): (&&str, &Vec<&str>)| match *name {
        "--commit" | "--abort" => true,
        name => once.contains(&name) && values.len() == 1,
    };
    let is_whole = once.iter().all(|name| options.contains_key(name)) && options.iter().all(is_known);
    is_whole.then_some((database, options))
}

/// Opening a database creates Synod's tables in it. So this first looks whether they are there.
async fn rebind(database: &str, options: &Options<'_>) -> Result<(), BoxError> {
    match database.split_once("://") {
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", _)) => {
            use sqlx::{Connection as _, Executor as _, PgConnection};
            use synod::stores::postgres::PostgresOptions;
            let mut connection = PgConnection::connect(database).await?;
            connection.execute("SELECT id FROM synod_resource").await?;
            connection.close().await?;
            let store = PostgresOptions::default().branch_count_max(1).open(database).await?;
            Ok(store.rebind(wish(&store, options).await?).await?)
        }
        #[cfg(feature = "mysql")]
        Some(("mysql" | "mariadb", _)) => {
            use sqlx::{Connection as _, Executor as _, MySqlConnection};
            use synod::stores::mariadb::MariaDbResource;
            let mut connection = MySqlConnection::connect(database).await?;
            connection.execute("SELECT id FROM synod_resource").await?;
            connection.close().await?;
            let store = MariaDbResource::open(database).await?;
            Ok(store.rebind(wish(&store, options).await?).await?)
        }
        Some((kind, _)) => Err(format!(
            "this program was built without `{kind}`: build it with `--features postgres` or `--features mysql`"
        )
        .into()),
        None => {
            drop(RedbFile::open(database)?.snapshot()?);
            let store = RedbResource::open(database)?;
            Ok(store.rebind(wish(&store, options).await?).await?)
        }
    }
}

/// The operator's options, applied to the branches that the database holds.
async fn wish(store: &impl ResourceManager, options: &Options<'_>) -> Result<Rebind, BoxError> {
    let in_doubt = store.in_doubt().await?;
    let mut settled = BTreeMap::new();
    for (option, outcome) in [("--commit", Outcome::Committed), ("--abort", Outcome::Aborted)] {
        for name in options.get(option).into_iter().flatten() {
            let mut branches = in_doubt.iter().map(|one| one.context.branch);
            let branch = branches.find(|branch| branch.to_string() == *name);
            let branch = branch.ok_or_else(|| format!("no branch {name} waits for its outcome"))?;
            if settled.insert(branch, outcome).is_some() {
                return Err(format!("{name} is named twice").into());
            }
        }
    }
    Ok(Rebind {
        from: options["--from"][0].parse()?,
        to: options["--to"][0].parse()?,
        settled,
        author: options["--author"][0].to_owned(),
        reason: options["--reason"][0].to_owned(),
    })
}
