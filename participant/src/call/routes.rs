//! The routes on which a server's layer accepts a transaction.

use std::sync::Arc;

use http::HeaderMap;

use super::{CONTEXT_HEADER, RouteMode};
use crate::transaction::Error;

/// Patterns in which `{name}` matches one segment of a path, and `{*name}` the rest. The default accepts every route.
#[derive(Clone, Debug, Default)]
pub(crate) struct JoiningRoutes {
    patterns: Arc<Vec<(String, RouteMode)>>,
    /// Whether the routes that require a transaction are listed too, so that no other route joins.
    is_complete: bool,
}

impl JoiningRoutes {
    pub(crate) fn add(&mut self, patterns: &[&str], mode: RouteMode) {
        let added = patterns.iter().map(|pattern| (pattern.to_string(), mode));
        Arc::make_mut(&mut self.patterns).extend(added);
        self.is_complete |= mode == RouteMode::Required;
    }

    /// Returns the pattern and the mode of a request's route. One that is not listed is called `name`, which has no values of
    /// the request. Rejects a request that carries a transaction, unless its route joins.
    pub(crate) fn find<'a>(
        &'a self,
        route: &str,
        name: &'a str,
        headers: &HeaderMap,
    ) -> Result<(&'a str, RouteMode), Error> {
        let matching = self
            .patterns
            .iter()
            .filter(|(pattern, _)| matches(pattern, route));
        // As in a router, a fixed segment precedes a parameter, and a parameter precedes a wildcard.
        let generality = |segment: &str| (segment.starts_with('{'), segment.starts_with("{*"));
        let best = matching.min_by_key(|(pattern, _)| Vec::from_iter(pattern.split('/').map(generality)));
        match best {
            Some((pattern, mode)) => Ok((pattern, *mode)),
            None if self.is_complete && headers.contains_key(CONTEXT_HEADER) => {
                Err(Error::InvalidContext(format!(
                    "`{name}` does not join transactions, but this request carries one; have its handler use `IncomingCall` and \
                 list it in the layer's `joining`, or call it outside the transaction; \
                 see https://synod.example/blob/main/coordinator/docs/develop/calls.md#what-a-call-needs"
                )))
            }
            None => Ok((name, RouteMode::Required)),
        }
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
