//! The documented least-privilege setup, with which all agents and adapters run.

use synod_conformance::PrivateServer;
use synod_rigs::process::{command, run};

use crate::Engine;

/// The only login, or the role that `blue` and `green` share.
pub const ROLE: &str = "shop";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Logins {
    One,
    /// Each instance of the adapter has another login than its agent.
    Two,
}

impl Logins {
    /// Returns the login of each agent.
    pub(crate) fn names(self) -> [&'static str; 2] {
        match self {
            Self::One => [ROLE; 2],
            Self::Two => ["green", "blue"],
        }
    }

    /// Returns the variable that configures the shared role, if there is one.
    pub(crate) fn variable(self) -> Option<(&'static str, &'static str)> {
        (self == Self::Two).then_some(("SYNOD_ROLE", ROLE))
    }

    /// Creates the logins. Besides the adapter's own tables, they get only what `synod database schema` prints.
    pub(crate) async fn create(self, server: &PrivateServer, engine: Engine) {
        let shared = "CREATE ROLE shop; CREATE USER blue; CREATE USER green; GRANT shop TO blue, green;";
        let create = match (self, engine) {
            (Self::One, _) => "CREATE USER shop".to_owned(),
            (Self::Two, Engine::Postgres) => shared.to_owned(),
            (Self::Two, Engine::MySql) => format!("{shared} SET DEFAULT ROLE shop TO blue, green"),
            (Self::Two, Engine::MariaDb) => {
                format!("{shared} SET DEFAULT ROLE shop FOR blue; SET DEFAULT ROLE shop FOR green")
            }
        };
        server.sql(&create, None).unwrap();
        let mut schema = command("synod");
        schema
            .args(["database", "schema", &with_login(server.url(), ROLE)])
            .envs(self.variable());
        let mut script = String::from_utf8(run(schema).await.stdout).unwrap();
        if engine == Engine::Postgres {
            script = format!(
                "ALTER DEFAULT PRIVILEGES FOR ROLE postgres, shop REVOKE EXECUTE ON ROUTINES FROM PUBLIC;
                 GRANT SELECT, INSERT, UPDATE, DELETE ON ledger, counters TO shop; {script}"
            );
        }
        for database in ["a", "b"] {
            server.sql(&script, Some(database)).unwrap();
        }
    }
}

/// Replaces the user in a URL.
pub fn with_login(url: &str, login: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap();
    format!("{scheme}://{login}@{}", rest.split_once('@').unwrap().1)
}
