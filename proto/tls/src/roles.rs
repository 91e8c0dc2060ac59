//! The roles file.

use crate::error::TlsError;
use crate::reload::{FromFiles, WatchedFiles};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use synod_proto::auth::{AuthError, Identity, IdentityPattern, Role, RoleMap, Subject};

/// The roles of identities, from a TOML file that is reloaded within about a second of a change. If it becomes
/// invalid, the previous contents stay in use. Cheap to clone.
///
/// ```toml
/// replica = ["spiffe://shop/replica/*"]
/// service = ["spiffe://shop/service/*", "billing.shop.svc"]
/// operator = ["spiffe://shop/operator/alice"]
/// read-only = ["spiffe://shop/read-only/*"]
/// ```
///
/// Each value is an [`IdentityPattern`], and every key is optional.
#[derive(Clone)]
pub struct Roles(WatchedFiles<RoleMap>);

impl Roles {
    /// Reads a roles file, and starts a thread that reloads it.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or invalid.
    pub fn load(file: impl Into<PathBuf>) -> Result<Self, TlsError> {
        WatchedFiles::load([file.into()]).map(Self)
    }

    /// Returns the current subject of a certificate with these identities.
    ///
    /// # Errors
    ///
    /// See [`RoleMap::subject`].
    pub fn subject(&self, identities: &[Identity]) -> Result<Subject, AuthError> {
        self.0.get().subject(identities)
    }

    /// Resolves once a certificate with these identities no longer has this subject.
    pub async fn revoked(self, identities: Vec<Identity>, subject: Subject) {
        let has_changed = |map: &RoleMap| map.subject(&identities).as_ref() != Ok(&subject);
        self.0.wait_for(has_changed).await;
    }

    /// Returns a warning if the file could not be reloaded. It is also logged once per hour.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.0.warnings()
    }
}

impl fmt::Debug for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Roles").field(&self.0.get()).finish()
    }
}

impl FromFiles<1> for RoleMap {
    const NAME: &'static str = "roles file";

    fn parse([file]: &[PathBuf; 1], [bytes]: &[Vec<u8>; 1]) -> Result<Self, TlsError> {
        // toml's own message quotes the line, which would print a key file that is passed here by mistake.
        let located = |error: toml::de::Error| {
            let before = error
                .span()
                .and_then(|span| bytes.get(..span.start))
                .unwrap_or_default();
            let line = before.split(|byte| *byte == b'\n').count();
            TlsError::in_file(file, format_args!("line {line}: {}", error.message()))
        };
        let table: BTreeMap<Role, Vec<IdentityPattern>> = toml::from_slice(bytes).map_err(located)?;
        // More likely a truncated file than the intent to lock out everyone, which an empty list expresses.
        if table.is_empty() {
            return Err(TlsError::in_file(
                file,
                "the file is empty; to assign no role, write `operator = []`",
            ));
        }
        let rules = table
            .into_iter()
            .flat_map(|(role, patterns)| patterns.into_iter().map(move |pattern| (pattern, role)));
        Self::new(rules).map_err(|error| TlsError::in_file(file, error))
    }
}
