//! The token with which a console on loopback keeps out the machine's other users. As in Jupyter, it is part of the URL that
//! the console prints, and a cookie carries it from then on.

use std::{fmt, io};

use axum::extract::Request;
use axum::http::{HeaderValue, header};
use subtle::ConstantTimeEq as _;

const QUERY_PREFIX: &str = "token=";

#[derive(Clone)]
pub(crate) struct AccessToken {
    secret: String,
    /// The cookie's name and `=`. A browser shares cookies among a host's ports, so the name has the port.
    cookie_prefix: String,
}

impl AccessToken {
    pub(crate) fn generate(port: u16) -> io::Result<Self> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self {
            secret: format!("{:032x}", u128::from_be_bytes(bytes)),
            cookie_prefix: format!("synod-console-{port}="),
        })
    }

    pub(crate) fn query(&self) -> String {
        format!("{QUERY_PREFIX}{}", self.secret)
    }

    /// Returns whether the request has the token, in its query or in a cookie.
    pub(crate) fn admits(&self, request: &Request) -> bool {
        let parameters = request.uri().query().unwrap_or_default().split('&');
        let in_query = parameters.filter_map(|parameter| parameter.strip_prefix(QUERY_PREFIX));
        let headers = request.headers().get_all(header::COOKIE).iter();
        let in_cookies = headers
            .flat_map(|cookies| cookies.as_bytes().split(|&byte| byte == b';'))
            .filter_map(|cookie| cookie.trim_ascii().strip_prefix(self.cookie_prefix.as_bytes()));
        let mut sent = in_query.map(str::as_bytes).chain(in_cookies);
        sent.any(|sent| sent.ct_eq(self.secret.as_bytes()).into())
    }

    /// Returns the value of the header `set-cookie`.
    pub(crate) fn cookie(&self) -> HeaderValue {
        let cookie = format!(
            "{}{}; Path=/; HttpOnly; SameSite=Lax",
            self.cookie_prefix, self.secret
        );
        HeaderValue::try_from(cookie).expect("the cookie is printable ASCII")
    }
}

/// Omits the secret.
impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessToken").finish_non_exhaustive()
    }
}
