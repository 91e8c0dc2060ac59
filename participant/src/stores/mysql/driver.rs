//! The URLs of MySQL and MariaDB, and how to recognize their primary.

use sqlx::MySqlConnection;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};

use super::server;
use crate::stores::sql::{LoginProtocol, Parameters, TARGET_SESSION_ATTRS, TlsLevel};

/// Lets the server ask for the password itself, as it does for IAM tokens, PAM and LDAP.
const CLEARTEXT: &str = "enable-cleartext-plugin";

const TLS_ADVICE: &str = "`ssl-mode=verify_identity`";

pub(super) const DRIVER: LoginProtocol<MySqlConnection> = LoginProtocol {
    schemes: ["mysql", "mariadb"],
    needs_database: true,
    parameters: &[
        &["ssl-mode", "sslmode"],
        &["ssl-ca", "sslca"],
        &["ssl-cert", "sslcert"],
        &["ssl-key", "sslkey"],
        &["tls-sni-servername"],
        &[CLEARTEXT],
        &[TARGET_SESSION_ATTRS],
        &["socket"],
        &["charset"],
        &["collation"],
        &["timezone", "time-zone"],
        &["statement-cache-capacity"],
    ],
    tls_advice: TLS_ADVICE,
    configure,
    user: MySqlConnectOptions::get_username,
    tls_level,
    without_tls_cache: |options| options.clone().ssl_mode(options.get_ssl_mode()),
    // The limit overrides the connection's `sql_select_limit`.
    is_read_only: super::server::IS_READ_ONLY,
    reject_replica: |connection| Box::pin(server::reject_replica(connection)),
};

fn configure(
    options: MySqlConnectOptions,
    parameters: &Parameters<'_>,
) -> Result<MySqlConnectOptions, String> {
    match parameters.iter().find(|(name, _)| *name == CLEARTEXT) {
        None | Some((_, "false")) => Ok(options),
        Some((_, "true")) if tls_level(&options) == Some(TlsLevel::Verified) => {
            Ok(options.enable_cleartext_plugin(true))
        }
        Some((_, "true")) => Err(format!(
            "`{CLEARTEXT}` would send the password to an unverified server; use {TLS_ADVICE}"
        )),
        Some(_) => Err(format!("`{CLEARTEXT}` must be `true` or `false`")),
    }
}

fn tls_level(options: &MySqlConnectOptions) -> Option<TlsLevel> {
    match options.get_ssl_mode() {
        MySqlSslMode::Disabled | MySqlSslMode::Preferred => Some(TlsLevel::Optional),
        MySqlSslMode::Required => Some(TlsLevel::Required),
        MySqlSslMode::VerifyCa => None,
        MySqlSslMode::VerifyIdentity => Some(TlsLevel::Verified),
    }
}
