//! Identities, roles, and the mapping from one to the other.
//!
//! The transport authenticates a connection and derives a [`Principal`] from its certificate and the
//! [`RoleMap`]. The leader's core then authorizes each of its requests. `coordinator/docs/operate/security.md` has the
//! threat model.
#![warn(missing_docs)]

use crate::limits::MAX_IDENTITY_BYTES;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::str::FromStr;
use serde::{Deserialize, Serialize};

/// The prefix of a SPIFFE ID.
pub const SPIFFE_SCHEME: &str = "spiffe://";

/// A name that a certificate proves: a SPIFFE ID such as `spiffe://shop/service/orders`, or a DNS name in
/// lowercase. It has 1 to [`MAX_IDENTITY_BYTES`] printable ASCII characters, so it is safe to log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Identity(Arc<str>);

impl Identity {
    /// Returns the identity as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Identity {
    type Err = AuthError;

    fn from_str(text: &str) -> Result<Self, AuthError> {
        let is_printable = text.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_printable || !(1..=MAX_IDENTITY_BYTES).contains(&text.len()) {
            return Err(AuthError(format!(
                "an identity must have 1 to {MAX_IDENTITY_BYTES} printable ASCII characters and no spaces"
            )));
        }
        match text.strip_prefix(SPIFFE_SCHEME) {
            Some(_) => Ok(Self(text.into())),
            None if !text.contains([':', '/']) => Ok(Self(text.to_ascii_lowercase().into())),
            None => Err(AuthError(format!(
                "`{text}` is neither a SPIFFE ID (spiffe://DOMAIN/PATH) nor a DNS name"
            ))),
        }
    }
}

impl TryFrom<String> for Identity {
    type Error = AuthError;

    fn try_from(text: String) -> Result<Self, AuthError> {
        text.parse()
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Formats the identities of a certificate for a message, as in `a.example, b.example`.
#[must_use]
pub fn list(identities: &[Identity]) -> String {
    let names: Vec<_> = identities.iter().map(Identity::as_str).collect();
    names.join(", ")
}

/// An identity, or a set of them: `spiffe://shop/service/*` matches every SPIFFE ID under that path, and
/// `*.shop.svc` every DNS name with exactly one more label.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct IdentityPattern(Identity);

impl IdentityPattern {
    /// Returns whether the pattern includes this identity.
    #[must_use]
    pub fn matches(&self, identity: &Identity) -> bool {
        let (pattern, identity) = (self.0.as_str(), identity.as_str());
        if let Some(path) = pattern.strip_suffix('*') {
            return identity.starts_with(path);
        }
        match pattern.strip_prefix("*.") {
            Some(domain) if !identity.starts_with(SPIFFE_SCHEME) => identity
                .split_once('.')
                .is_some_and(|(_, parent)| parent == domain),
            _ => pattern == identity,
        }
    }

    /// Orders the patterns that match one identity: an exact one is the highest, then the longest.
    fn specificity(&self) -> (bool, usize) {
        (!self.0.as_str().contains('*'), self.0.as_str().len())
    }
}

impl FromStr for IdentityPattern {
    type Err = AuthError;

    fn from_str(text: &str) -> Result<Self, AuthError> {
        let identity = text.parse()?;
        let literal = match text.strip_prefix(SPIFFE_SCHEME) {
            Some(path) => path.strip_suffix("/*").unwrap_or(path),
            None => text.strip_prefix("*.").unwrap_or(text),
        };
        if literal.is_empty() || literal.contains('*') {
            return Err(AuthError(format!(
                "`{text}` is not a valid pattern; a wildcard is written spiffe://DOMAIN/PATH/* or *.DOMAIN"
            )));
        }
        Ok(Self(identity))
    }
}

impl TryFrom<String> for IdentityPattern {
    type Error = AuthError;

    fn try_from(text: String) -> Result<Self, AuthError> {
        text.parse()
    }
}

/// The role of an identity, which determines the requests that it may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// A member of the coordinator cluster.
    Replica,
    /// A process that runs transactions and holds locks.
    Service,
    /// A person or tool that inspects and changes the cluster.
    Operator,
    /// A person or tool that only inspects it.
    ReadOnly,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Replica => "replica",
            Self::Service => "service",
            Self::Operator => "operator",
            Self::ReadOnly => "read-only",
        })
    }
}

/// The sender of a request. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Principal {
    /// A client of a server without TLS. It has no identity, and is allowed everything.
    Insecure,
    /// A client whose certificate has a role.
    Authenticated(Subject),
}

/// The holder of a certificate: its role, and those of its identities that have the role. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Subject {
    role: Role,
    /// In the certificate's order; never empty.
    identities: Arc<[Identity]>,
}

impl Subject {
    /// Creates a subject with one identity.
    #[must_use]
    pub fn new(role: Role, identity: Identity) -> Self {
        let identities = [identity].into();
        Self { role, identities }
    }

    /// Returns the subject's role.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.role
    }

    /// Returns the identity that is recorded as an author or an owner.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identities[0]
    }

    /// Returns whether a recorded identity is one of the subject's. A certificate with several DNS names thus
    /// keeps what it owns when it is reissued with the names in another order.
    #[must_use]
    pub fn is(&self, identity: &Identity) -> bool {
        self.identities.contains(identity)
    }
}

/// Assigns roles to identities. An identity that matches no pattern has no role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleMap(Vec<(IdentityPattern, Role)>);

impl RoleMap {
    /// Creates the map. If several patterns match an identity, an exact one wins, and otherwise the longest.
    ///
    /// # Errors
    ///
    /// Fails if a pattern has two roles.
    pub fn new(rules: impl IntoIterator<Item = (IdentityPattern, Role)>) -> Result<Self, AuthError> {
        let rules: Vec<_> = rules.into_iter().collect();
        for (pattern, role) in &rules {
            if let Some((_, other)) = rules.iter().find(|rule| rule.0 == *pattern && rule.1 != *role) {
                return Err(AuthError(format!(
                    "`{}` has the roles {role} and {other}; keep one of them",
                    pattern.0
                )));
            }
        }
        Ok(Self(rules))
    }

    /// Returns the subject of a certificate with these identities.
    ///
    /// # Errors
    ///
    /// Fails if none of the identities has a role, or if they have different roles.
    pub fn subject(&self, identities: &[Identity]) -> Result<Subject, AuthError> {
        let assigned = identities
            .iter()
            .filter_map(|one| Some((self.role(one)?, one.clone())));
        let (roles, known): (Vec<_>, Vec<_>) = assigned.unzip();
        match roles.first() {
            None if identities.is_empty() => Err(AuthError(
                "the certificate has no identity; add a SPIFFE ID or a DNS name to its subject alternative names".into(),
            )),
            None => Err(AuthError(format!(
                "{} has no role; add it to the server's roles file",
                list(identities)
            ))),
            Some(role) if roles.iter().all(|other| other == role) => Ok(Subject {
                role: *role,
                identities: known.into(),
            }),
            Some(_) => Err(AuthError(format!(
                "{} have different roles; use a separate certificate for each role",
                list(&known)
            ))),
        }
    }

    fn role(&self, identity: &Identity) -> Option<Role> {
        let matching = self.0.iter().filter(|(pattern, _)| pattern.matches(identity));
        let (_, role) = matching.max_by_key(|(pattern, _)| pattern.specificity())?;
        Some(*role)
    }
}

/// Error returned for an invalid identity, pattern or role assignment. The message says what to fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthError(String);

impl fmt::Display for AuthError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl core::error::Error for AuthError {}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString as _;

    fn identity(text: &str) -> Identity {
        text.parse().expect("a valid identity")
    }

    fn roles(rules: &[(&str, Role)]) -> Result<RoleMap, AuthError> {
        let rule = |(pattern, role): &(&str, Role)| (pattern.parse().expect("a valid pattern"), *role);
        RoleMap::new(rules.iter().map(rule))
    }

    #[test]
    fn wildcard_matches_whole_segments_and_labels() {
        for (pattern, name, expected) in [
            ("spiffe://shop/service/*", "spiffe://shop/service/orders", true),
            ("spiffe://shop/service/*", "spiffe://shop/service/eu/orders", true),
            ("spiffe://shop/service/*", "spiffe://shop/services/orders", false),
            ("spiffe://shop/*", "spiffe://shop.example/orders", false),
            ("spiffe://shop/orders", "spiffe://shop/Orders", false),
            ("*.shop.svc", "Orders.Shop.svc", true),
            ("*.shop.svc", "a.orders.shop.svc", false),
            ("*.shop.svc", "shop.svc", false),
            ("*.shop.svc", "spiffe://other/orders.shop.svc", false),
            ("orders.shop.svc", "*.shop.svc", false),
        ] {
            let parsed: IdentityPattern = pattern.parse().expect("a valid pattern");
            assert_eq!(parsed.matches(&identity(name)), expected, "{pattern} and {name}");
        }
        for invalid in [
            "",
            "*",
            "*.",
            "a*",
            "a.*",
            "spiffe://*",
            "spiffe:///*",
            "spiffe://a/b*",
            "https://a",
            "a b",
        ] {
            assert!(invalid.parse::<IdentityPattern>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn most_specific_pattern_assigns_the_role() {
        let map = roles(&[
            ("spiffe://shop/ops/alice", Role::Operator),
            ("spiffe://shop/*", Role::Service),
            ("spiffe://shop/ops/*", Role::ReadOnly),
        ]);
        let map = map.expect("a valid map");
        let role = |name| map.subject(&[identity(name)]).ok().map(|subject| subject.role());
        assert_eq!(role("spiffe://shop/ops/alice"), Some(Role::Operator));
        assert_eq!(role("spiffe://shop/ops/bob"), Some(Role::ReadOnly));
        assert_eq!(role("spiffe://shop/orders"), Some(Role::Service));
        assert_eq!(role("spiffe://bank/orders"), None);
        let ambiguous = roles(&[("a", Role::Service), ("A", Role::Operator)]).expect_err("two roles");
        assert_eq!(
            ambiguous.to_string(),
            "`a` has the roles service and operator; keep one of them"
        );
    }

    #[test]
    fn subject_has_only_the_names_with_its_role() {
        let map = roles(&[("*.shop", Role::Service), ("admin", Role::Operator)]).expect("a valid map");
        let subject = map.subject(&["localhost", "a.shop", "b.shop"].map(identity));
        let subject = subject.expect("a service");
        assert_eq!(subject.identity(), &identity("a.shop"));
        assert!(subject.is(&identity("b.shop")) && !subject.is(&identity("localhost")));
        assert!(map.subject(&["a.shop", "admin"].map(identity)).is_err());
    }
}
