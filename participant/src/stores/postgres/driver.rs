//! PostgreSQL's URLs, and how to recognize its primary.

use sqlx::PgConnection;
use sqlx::postgres::{PgConnectOptions, PgSslMode};

use crate::stores::sql::{LoginProtocol, Parameters, TARGET_SESSION_ATTRS, TlsLevel};

pub(super) const DRIVER: LoginProtocol<PgConnection> = LoginProtocol {
    schemes: ["postgres", "postgresql"],
    needs_database: false,
    parameters: &[
        &["sslmode", "ssl-mode"],
        &["sslrootcert", "ssl-root-cert", "ssl-ca"],
        &["sslcert", "ssl-cert"],
        &["sslkey", "ssl-key"],
        &[TARGET_SESSION_ATTRS],
        &["host"],
        &["hostaddr"],
        &["port"],
        &["dbname"],
        &["user"],
        &["password"],
        &["application_name"],
        &["options"],
        &["statement-cache-capacity"],
    ],
    tls_advice: "`sslmode=verify-full`",
    configure,
    user: PgConnectOptions::get_username,
    tls_level: |options| match options.get_ssl_mode() {
        PgSslMode::Disable | PgSslMode::Allow | PgSslMode::Prefer => Some(TlsLevel::Optional),
        PgSslMode::Require => Some(TlsLevel::Required),
        PgSslMode::VerifyCa => None,
        PgSslMode::VerifyFull => Some(TlsLevel::Verified),
    },
    without_tls_cache: |options| options.clone().ssl_mode(options.get_ssl_mode()),
    is_read_only: "current_setting('transaction_read_only')::bool",
    // A standby never accepts writes.
    reject_replica: |_| Box::pin(async { Ok(()) }),
};

/// Rejects a misspelled `PGSSLMODE`, which sqlx takes for `prefer`.
///
/// Omits the startup parameter `extra_float_digits`, which PgBouncer rejects by default. Since PostgreSQL 12, the server's
/// default has the same effect as sqlx's value.
fn configure(options: PgConnectOptions, parameters: &Parameters<'_>) -> Result<PgConnectOptions, String> {
    let is_overridden = parameters.iter().any(|(name, _)| *name == "sslmode");
    let mode = std::env::var("PGSSLMODE").unwrap_or_default();
    match is_overridden || mode.is_empty() || mode.parse::<PgSslMode>().is_ok() {
        true => Ok(options.extra_float_digits(None)),
        false => Err(format!(
            "unknown TLS mode `{mode}` in PGSSLMODE; use `verify-full`"
        )),
    }
}
