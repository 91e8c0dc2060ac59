//! The routes on which a server's layer accepts a transaction.

use std::fmt::Display;
use std::sync::Arc;

use http::HeaderMap;

use super::CONTEXT_HEADER;
use crate::transaction::Error;

/// Patterns in which `{name}` matches one segment of a path, and `{*name}` the rest. The default accepts every route.
#[derive(Clone, Debug, Default)]
pub(crate) struct JoiningRoutes(Option<Arc<[String]>>);

impl JoiningRoutes {
    pub(crate) fn new(patterns: &[&str]) -> Self {
        Self(Some(patterns.iter().map(ToString::to_string).collect()))
    }

    /// Rejects a request that carries a transaction, unless its route is listed.
    pub(crate) fn check(&self, route: impl Display, headers: &HeaderMap) -> Result<(), Error> {
        let Some(patterns) = self.0.as_ref().filter(|_| headers.contains_key(CONTEXT_HEADER)) else {
            return Ok(());
        };
        let route = route.to_string();
        if patterns.iter().any(|pattern| matches(pattern, &route)) {
            return Ok(());
        }
        Err(Error::InvalidContext(format!(
            "`{route}` does not join transactions, but this request carries one; have its handler use `IncomingCall` and \
             list it in the layer's `joining`, or call it outside the transaction"
        )))
    }
}

fn matches(pattern: &str, route: &str) -> bool {
    let mut segments = route.split('/');
    for expected in pattern.split('/') {
        let Some(actual) = segments.next() else {
            return false;
        };
        if expected.starts_with("{*") {
            return !actual.is_empty();
        }
        let is_parameter = expected.starts_with('{') && !actual.is_empty();
        if actual != expected && !is_parameter {
            return false;
        }
    }
    segments.next().is_none()
}
