//! `synod database`: subcommands for a service's database that need no running service.

mod accept;
mod location;
mod owner;
mod recover;

pub(super) use location::{LocationArgs, Store, read_location};

use crate::client::block_on;
use crate::databases::{DatabaseLabel, DatabaseNames};
use crate::exit::{CliError, ExitKind};
use crate::output;
use crate::service::AuditInfoArgs;
use location::Location;
use serde_json::json;
use std::collections::BTreeMap;
use synod::ClusterId;
use synod::resource::{Database, DatabaseName};
use synod::resource::{InDoubtBranch, Outcome, ResourceError, ResourceIdentity, ResourceManager};
use synod::stores::redb::RedbFile;
use synod::stores::{Identify, Provenance, Rebind};

#[derive(Debug, clap::Subcommand)]
pub(super) enum DatabaseSubcommand {
    /// List the database's prepared branches. Decides nothing, and does not contact the coordinator.
    InDoubt(InDoubtArgs),
    /// Finish the database's prepared branches with the coordinator's outcomes. Run this before a migration.
    ///
    /// Exits with 0 once the branches that were prepared at its start are finished, or lists the remaining ones
    /// and exits with 1. Instances of the service may keep running.
    Recover(recover::RecoverArgs),
    /// Bind a stopped service's database to another coordinator cluster.
    Rebind(RebindArgs),
    /// Give a copy of a database its own identity, or declare a database that has moved to be the original.
    Identify(IdentifyArgs),
    /// Accept a risk of the database or of one of its topics, so that it is neither rejected nor raises an alert.
    ///
    /// The rejection or the service's log has the complete command. Running services notice within a minute.
    Accept(accept::AcceptArgs),
    /// Assign a database to another service identity, for example after renaming the service.
    ///
    /// The previous owner's instances stop receiving its outcomes immediately. Contacts only the coordinator.
    SetOwner(owner::SetOwnerArgs),
    /// Print the SQL that creates Synod's tables and routines, with the grants for --role or the URL's user.
    ///
    /// Does not connect. An administrator runs the output in the service's database, with psql, mysql or mariadb.
    Schema(LocationArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct InDoubtArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct RebindArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// The cluster id that the database is bound to, as shown in the service's error message.
    #[arg(long, value_name = "OLD")]
    from: ClusterId,
    /// The cluster id to bind it to.
    #[arg(long, value_name = "NEW")]
    to: ClusterId,
    /// Commit this in-doubt branch. Use only if the old cluster is permanently lost, and check the
    /// transaction's other databases first: a different outcome there violates atomicity.
    #[arg(long, value_name = "BRANCH")]
    commit: Vec<String>,
    /// Roll back this in-doubt branch. The same caution applies as for `--commit`.
    #[arg(long, value_name = "BRANCH")]
    abort: Vec<String>,
    #[command(flatten)]
    audit: AuditInfoArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct IdentifyArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// A copy gets a new identity, and loses the original's prepared branches, undelivered messages and unfinished
    /// steps. Declare an original only if no other database with its identity will be used again.
    #[arg(long = "as", value_name = "WHAT", value_parser = ["copy", "original"])]
    provenance: String,
    /// Treat the database as a copy although it cannot be told from the original, as after cloning a server.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    audit: AuditInfoArgs,
}

/// A database's prepared branches at one moment.
struct PreparedBranches {
    name: String,
    identity: ResourceIdentity,
    branches: Vec<InDoubtBranch>,
}

pub(super) fn run(subcommand: DatabaseSubcommand) -> Result<ExitKind, CliError> {
    match subcommand {
        DatabaseSubcommand::InDoubt(args) => block_on(in_doubt(&args)),
        DatabaseSubcommand::Recover(args) => block_on(recover::run(&args)),
        DatabaseSubcommand::Rebind(args) => block_on(rebind(&args)),
        DatabaseSubcommand::Identify(args) => block_on(identify(&args)),
        DatabaseSubcommand::Accept(args) => block_on(accept::run(args)),
        DatabaseSubcommand::SetOwner(args) => block_on(owner::run(args)),
        DatabaseSubcommand::Schema(args) => schema(&args),
    }
}

async fn in_doubt(args: &InDoubtArgs) -> Result<ExitKind, CliError> {
    let prepared = match args.location.parse()? {
        // Opening the file as a store would write to it.
        Location::Redb(path) => {
            let snapshot = RedbFile::open(&path)?.snapshot()?;
            PreparedBranches {
                name: path
                    .file_stem()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned(),
                identity: snapshot.identity()?,
                branches: snapshot.in_doubt()?,
            }
        }
        Location::Postgres(options, url) => {
            PreparedBranches::of(&options.open_for_recovery(&url).await?).await?
        }
        Location::MySql(options, url) => {
            PreparedBranches::of(&options.open_for_recovery(&url).await?).await?
        }
    };
    prepared.show(args.json)
}

async fn rebind(args: &RebindArgs) -> Result<ExitKind, CliError> {
    match args.location.open().await? {
        Store::Postgres(store) => store.rebind(args.request(&store).await?).await?,
        Store::MySql(store) => store.rebind(args.request(&store).await?).await?,
        Store::Redb(store) => store.rebind(args.request(&store).await?).await?,
    }
    output::print(&format!("the database is now bound to coordinator {}\n", args.to))?;
    Ok(ExitKind::Success)
}

async fn identify(args: &IdentifyArgs) -> Result<ExitKind, CliError> {
    let (provenance, done) = match &*args.provenance {
        "copy" => (
            Provenance::Copy { force: args.force },
            "the database has a new identity\n",
        ),
        _ => (Provenance::Original, "the database keeps its identity\n"),
    };
    let request = Identify::new(provenance, args.audit.author(false)?, &args.audit.reason);
    match args.location.open().await? {
        Store::Postgres(store) => store.identify(request).await?,
        Store::MySql(store) => store.identify(request).await?,
        Store::Redb(store) => store.identify(request).await?,
    }
    output::print(done)?;
    Ok(ExitKind::Success)
}

fn schema(args: &LocationArgs) -> Result<ExitKind, CliError> {
    let grantee = args.grantee();
    output::print(&match args.parse()? {
        Location::Postgres(options, _) => options.ddl(grantee.as_deref()),
        Location::MySql(options, _) => options.ddl(grantee.as_deref()),
        Location::Redb(_) => {
            let text = "a redb file has no DDL; specify a PostgreSQL, MySQL or MariaDB URL";
            return Err(CliError::new(ExitKind::Usage, text));
        }
    })?;
    if grantee.is_none() {
        output::print("-- For the grants, name the service's login in the URL, or pass --role.\n")?;
    }
    Ok(ExitKind::Success)
}

impl RebindArgs {
    /// Builds the request, resolving branch names against the database's in-doubt branches.
    async fn request(&self, store: &impl ResourceManager) -> Result<Rebind, CliError> {
        let in_doubt = store.in_doubt().await?;
        let mut outcomes = BTreeMap::new();
        for (names, outcome) in [
            (&self.commit, Outcome::Committed),
            (&self.abort, Outcome::Aborted),
        ] {
            for name in names {
                let mut branches = in_doubt.iter().map(|one| one.context.branch);
                let Some(branch) = branches.find(|branch| branch.to_string() == *name) else {
                    let text =
                        format!("no in-doubt branch is named {name}; `synod database in-doubt` lists them");
                    return Err(CliError::new(ExitKind::Failed, text));
                };
                if outcomes.insert(branch, outcome).is_some() {
                    let text = format!("branch {name} is specified more than once");
                    return Err(CliError::new(ExitKind::Usage, text));
                }
            }
        }
        let mut request = Rebind::new(self.from, self.to, self.audit.author(false)?, &self.audit.reason);
        request.outcomes = outcomes;
        Ok(request)
    }
}

impl PreparedBranches {
    async fn of(store: &impl ResourceManager) -> Result<Self, ResourceError> {
        Ok(Self {
            name: store.name(),
            identity: store.identity(None).await?,
            branches: store.in_doubt().await?,
        })
    }

    fn show(&self, is_json: bool) -> Result<ExitKind, CliError> {
        let database = DatabaseLabel::from(Database {
            id: self.identity.resource,
            name: DatabaseName::new(&self.name),
        });
        let cluster_id = self.identity.cluster_id.map(|id| id.to_string());
        let contexts = || self.branches.iter().map(|one| &one.context);
        let branches = contexts().map(|context| {
            json!({
                "branch": context.branch.to_string(),
                "gtid": context.branch.gtid.to_string(),
                "began_at_unix_ms": context.branch.gtid.began_at().0,
                "deadline_unix_ms": context.deadline.0,
            })
        });
        let found = json!({
            "resource": database.resource,
            "resource_name": database.resource_name,
            "cluster_id": cluster_id,
            "branches": branches.collect::<Vec<_>>(),
        });

        let label = output::printable(&DatabaseNames::of([&database]).label(&database));
        let mut text = match cluster_id {
            Some(id) => format!("database {label} is bound to coordinator {id}\n"),
            None => format!("database {label} is not bound to a coordinator\n"),
        };
        let now = output::now_unix_ms();
        let rows = contexts().map(|context| {
            let deadline = match context.deadline.0.checked_sub(now) {
                Some(left_ms) => format!("in {}s", left_ms.div_ceil(1000)),
                None => output::age(now, context.deadline.0),
            };
            let began = output::age(now, context.branch.gtid.began_at().0);
            vec![context.branch.to_string(), began, deadline]
        });
        match self.branches.is_empty() {
            true => text.push_str("no branch is in doubt\n"),
            false => text.push_str(&output::table(&["BRANCH", "BEGAN", "DEADLINE"], rows)),
        }
        output::show(is_json, &found, &text)
    }
}

impl From<ResourceError> for CliError {
    fn from(error: ResourceError) -> Self {
        let text = match error {
            ResourceError::Unavailable(cause) => {
                format!(
                    "the database is unavailable: {cause}; check the URL and the server, and repeat the command"
                )
            }
            error => error.to_string(),
        };
        Self::new(ExitKind::Failed, text)
    }
}
