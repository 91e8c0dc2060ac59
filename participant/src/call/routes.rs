//! The routes on which a server's layer accepts a transaction.

use std::sync::Arc;

use http::HeaderMap;
use http::request::Parts;

use super::{AcceptedCall, CONTEXT_HEADER, IncomingCall, RouteMode};
use crate::session::Participant;
use crate::transaction::Error;

pub(super) const NO_LAYER: &str = "this route is not under Synod's middleware, such as `participant.axum_layer()`, so it \
     cannot join a transaction";

/// The routes of an HTTP server that take part in transactions, for a framework's adapter. The default accepts a transaction on
/// every route. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct JoiningRoutes {
    patterns: Arc<Vec<(String, RouteMode)>>,
    /// Whether the routes that require a transaction are listed too, so that no other route joins.
    is_complete: bool,
}

/// Request extension that marks a request as having passed the middleware.
#[derive(Clone, Copy, Debug)]
struct UnderLayer;

impl JoiningRoutes {
    /// Lists routes with a mode. Once routes are listed as [`Required`](RouteMode::Required), a request that carries a transaction
    /// to any unlisted route is rejected.
    ///
    /// Each route is a method and a whole path, in which `{name}` matches any one segment and `{*name}` the rest.
    ///
    /// # Panics
    /// Panics if a route lacks its method.
    #[must_use]
    pub fn with(mut self, routes: &[&str], mode: RouteMode) -> Self {
        for route in routes {
            assert!(
                route.contains(" /"),
                "`{route}` is not a route like `POST /stock/{{sku}}`"
            );
        }
        self.add(routes, mode);
        self
    }

    /// Checks a request, and returns the call in which its handler must run, if there is one. `pattern` is the router's name for
    /// the path, if it is known. The request loses its [`CONTEXT_HEADER`], and gains the extensions that
    /// [`IncomingCall::extract`] reads.
    ///
    /// # Errors
    /// The request must be rejected without running its handler. See [`Participant::accept_call`]. Also
    /// [`Error::InvalidContext`] if the request carries a transaction to a route that does not join.
    pub fn accept(
        &self,
        participant: &Participant,
        request: &mut Parts,
        pattern: Option<&str>,
    ) -> Result<Option<AcceptedCall>, Error> {
        let method = &request.method;
        let route = format!("{method} {}", request.uri.path());
        let name = pattern.map_or_else(
            || format!("a {method} route"),
            |pattern| format!("{method} {pattern}"),
        );
        let (route, mode) = self.find(&route, &name, &request.headers)?;
        request.extensions.insert(UnderLayer);
        // A nested router has the middleware too. The outer one votes for the call.
        if AcceptedCall::declare_attached(&request.extensions, route, mode) {
            return Ok(None);
        }
        let call = participant.accept_route(route, mode, method, &request.headers)?;
        if let Some(call) = &call {
            call.attach(&mut request.extensions);
            // A service to which the handler passed this on would join too, and its vote would be lost.
            request.headers.remove(CONTEXT_HEADER);
        }
        Ok(call)
    }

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

impl IncomingCall {
    /// Joins the call of a request that has passed [`JoiningRoutes::accept`].
    ///
    /// # Errors
    /// Returns [`Error::InvalidContext`] if the request is not part of a global transaction, and [`Error::Invalid`] if it has not
    /// passed the middleware.
    pub fn extract(extensions: &http::Extensions) -> Result<Self, Error> {
        Self::extract_optional(extensions)?.ok_or_else(|| {
            Error::InvalidContext(format!(
                "missing header `{CONTEXT_HEADER}`: this route must be called inside a global transaction, for \
                 example with `txn.send(request)`; \
                 see https://synod.example/blob/main/coordinator/docs/develop/calls.md#what-a-call-needs"
            ))
        })
    }

    /// Like [`extract`](Self::extract), but returns `None` if the request is not part of a global transaction.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the request has not passed the middleware.
    pub fn extract_optional(extensions: &http::Extensions) -> Result<Option<Self>, Error> {
        match extensions.get::<UnderLayer>() {
            Some(_) => Ok(Self::from_extensions(extensions)),
            None => Err(Error::Invalid(NO_LAYER.to_owned())),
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
