//! `synod-rebind`: an administrative tool that binds a service's database to a different coordinator cluster.
//!
//! Arguments are parsed by hand so that users of the library do not have to compile an argument parser.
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

DATABASE is the redb file, or the PostgreSQL or MariaDB URL, of a stopped service. OLD and NEW are the cluster
ids shown in the service's error message.

Use --commit and --abort only if the old coordinator is permanently lost and cannot report the branch's outcome.
First check the transaction's other databases: committing it in one and aborting it in another violates atomicity.";

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // Ignore write errors: a closed stderr does not affect the database.
    let print_error = |text: &str| drop(writeln!(std::io::stderr(), "{text}"));
    let Some((database, options)) = split_arguments(&arguments) else {
        print_error(USAGE);
        return ExitCode::from(2);
    };
    match rebind(database, &options).await {
        Ok(()) => {
            let to = options["--to"][0];
            drop(writeln!(
                std::io::stdout(),
                "the database is now bound to coordinator {to}"
            ));
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&format!("synod-rebind: {error}"));
            ExitCode::FAILURE
        }
    }
}

type Options<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Splits the arguments into the database and the values of each option. Returns `None` on a usage error.
fn split_arguments(arguments: &[String]) -> Option<(&str, Options<'_>)> {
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
    let is_valid = once.iter().all(|name| options.contains_key(name)) && options.iter().all(is_known);
    is_valid.then_some((database, options))
}

/// Rebinds the database. First checks that Synod's tables exist, because opening the resource manager would
/// create them.
async fn rebind(database: &str, options: &Options<'_>) -> Result<(), BoxError> {
    match database.split_once("://") {
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", _)) => {
            use sqlx::{Connection as _, Executor as _, PgConnection};
            use synod::stores::postgres::PostgresOptions;
            let mut connection = PgConnection::connect(database).await?;
            connection.execute("SELECT id FROM synod_resource").await?;
            connection.close().await?;
            let store = PostgresOptions::default()
                .max_connections(1)
                .open(database)
                .await?;
            Ok(store.rebind(parse_options(&store, options).await?).await?)
        }
        #[cfg(feature = "mysql")]
        Some(("mysql" | "mariadb", _)) => {
            use sqlx::{Connection as _, Executor as _, MySqlConnection};
            use synod::stores::mariadb::MariaDbResource;
            let mut connection = MySqlConnection::connect(database).await?;
            connection.execute("SELECT id FROM synod_resource").await?;
            connection.close().await?;
            let store = MariaDbResource::open(database).await?;
            Ok(store.rebind(parse_options(&store, options).await?).await?)
        }
        Some((kind, _)) => Err(format!(
            "this binary was built without `{kind}` support; build it with `--features postgres` or \
             `--features mysql`"
        )
        .into()),
        None => {
            drop(RedbFile::open(database)?.snapshot()?);
            let store = RedbResource::open(database)?;
            Ok(store.rebind(parse_options(&store, options).await?).await?)
        }
    }
}

/// Builds the [`Rebind`] request, resolving branch names against the database's in-doubt branches.
async fn parse_options(store: &impl ResourceManager, options: &Options<'_>) -> Result<Rebind, BoxError> {
    let in_doubt = store.in_doubt().await?;
    let mut settled = BTreeMap::new();
    for (option, outcome) in [("--commit", Outcome::Committed), ("--abort", Outcome::Aborted)] {
        for name in options.get(option).into_iter().flatten() {
            let mut branches = in_doubt.iter().map(|one| one.context.branch);
            let branch = branches.find(|branch| branch.to_string() == *name);
            let branch = branch.ok_or_else(|| format!("no in-doubt branch named {name}"))?;
            if settled.insert(branch, outcome).is_some() {
                return Err(format!("branch {name} is specified more than once").into());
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
