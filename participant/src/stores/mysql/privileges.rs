//! The setup by an administrator: its script, and the startup checks that name what is missing from it.

use std::fmt::Write as _;

use super::flavor::Flavor;
use super::lock_waits::LOCK_VIEWS;
use super::schema::PROCEDURES;
use super::{error_number, quoted};
use crate::resource::ResourceError::{self, Invalid};
use crate::stores::sql::{Migrations, SqlConnection, SqlValue, SystemTables, with_checksum};

/// The server's error codes for a `CALL`.
const NO_PROCEDURE: u16 = 1305;
const WRONG_ARGUMENT_COUNT: u16 = 1318;
const EXECUTE_DENIED: u16 = 1370;

/// The procedures run with their caller's privileges. `synod_publish` deletes its own rows again if it fails.
const COMMENTED_PUBLISHER_GRANTS: &str = "
-- For another login that calls the procedures, or is the definer of a trigger that does:
-- GRANT EXECUTE ON PROCEDURE synod_publish TO publisher;
-- GRANT EXECUTE ON PROCEDURE synod_publish_many TO publisher;
-- GRANT EXECUTE ON PROCEDURE synod_lock_topic TO publisher;
-- GRANT SELECT ON synod_resource TO publisher;
-- GRANT SELECT ON synod_outbox_subscription TO publisher;
-- GRANT SELECT, INSERT, UPDATE ON synod_outbox_lock TO publisher;
-- GRANT SELECT (sequence), INSERT, DELETE ON synod_outbox TO publisher;
";

/// Returns the global privileges with which one login can see and kill the connections of another.
fn termination_privileges(flavor: Flavor) -> &'static str {
    match flavor {
        Flavor::MySql => "PROCESS, CONNECTION_ADMIN",
        Flavor::MariaDb => "PROCESS, CONNECTION ADMIN",
    }
}

/// See [`MySqlOptions::ddl`](super::MySqlOptions::ddl).
pub(super) fn setup_script(migrations: &Migrations, role: Option<&str>, login: Option<&str>) -> String {
    let mut script = migrations.script();
    for (_, definition) in PROCEDURES {
        _ = writeln!(
            script,
            "\nDELIMITER //\n{} //\nDELIMITER ;",
            with_checksum(definition).trim_end()
        );
    }
    let Some(grantee) = role.or(login).map(quoted) else {
        return script + COMMENTED_PUBLISHER_GRANTS;
    };
    script.push_str("\n-- `*` is the current database. Only MySQL runs the comments with a version, and only MariaDB the others.\n");
    _ = writeln!(script, "GRANT SELECT, INSERT, UPDATE, DELETE ON * TO {grantee};");
    for (name, _) in PROCEDURES {
        _ = writeln!(script, "GRANT EXECUTE ON PROCEDURE {name} TO {grantee};");
    }
    _ = writeln!(
        script,
        "/*!80400 GRANT XA_RECOVER_ADMIN, REPLICATION CLIENT ON *.* TO {grantee} */;"
    );
    if role.is_some() {
        let [mysql, mariadb] = [Flavor::MySql, Flavor::MariaDb].map(termination_privileges);
        _ = writeln!(
            script,
            "GRANT /*!80400 {mysql} */ /*M! {mariadb} */ ON *.* TO {grantee};"
        );
    }
    script.push_str("-- Optional, for deadlock detection.\n");
    for view in LOCK_VIEWS {
        _ = writeln!(
            script,
            "/*!80400 GRANT SELECT ON performance_schema.{view} TO {grantee} */;"
        );
    }
    script + COMMENTED_PUBLISHER_GRANTS
}

/// Checks that this login can terminate the transactions of the others that share `role`.
pub(super) async fn check_role(
    connection: &mut dyn SqlConnection,
    flavor: Flavor,
    role: &str,
) -> Result<(), ResourceError> {
    // Unlike `information_schema`, this includes the privileges of the active roles.
    let grants = connection
        .run_script("SHOW GRANTS".to_owned())
        .await?
        .rows
        .concat();
    let global: Vec<&str> = grants
        .iter()
        .map(SqlValue::text)
        .filter_map(|grant| grant.strip_prefix("GRANT ")?.split_once(" ON *.* TO "))
        .flat_map(|(privileges, _)| privileges.split(',').map(str::trim))
        .collect();
    let needed = termination_privileges(flavor);
    if global.contains(&"ALL PRIVILEGES") || needed.split(", ").all(|one| global.contains(&one)) {
        return Ok(());
    }
    Err(Invalid(format!(
        "the login cannot see and kill the connections of other logins; run `GRANT {needed} ON *.* TO {role}`, grant \
         that role to the login, and activate it with `SET DEFAULT ROLE`"
    )))
}

/// Checks that an SDK can call the procedures. The server checks the privilege before the arguments, so nothing runs.
pub(super) async fn check_procedures(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
) -> Result<(), ResourceError> {
    for (name, _) in PROCEDURES {
        let Err(error) = connection.run_script(tables.sql(&format!("CALL {name}()"))).await else {
            continue;
        };
        match error_number(&error) {
            Some(WRONG_ARGUMENT_COUNT) => {}
            Some(NO_PROCEDURE | EXECUTE_DENIED) => {
                return Err(Invalid(format!(
                    "the procedure `{name}` is missing, or the login lacks EXECUTE on it; run the procedures and grants \
                     that `synod database schema` prints"
                )));
            }
            _ => return Err(error.into()),
        }
    }
    Ok(())
}
