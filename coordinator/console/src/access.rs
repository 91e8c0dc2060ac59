//! Who can read the console: a local user who has its token, or the users of an authenticating reverse proxy.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::{fmt, io};

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use subtle::ConstantTimeEq as _;
use synod_proto::secrets;
use tokio::net::TcpListener;

use crate::token::AccessToken;

/// The console's conventional port, just below those of `synod dev`.
pub const DEFAULT_PORT: u16 = 7400;

/// The request header in which a reverse proxy sends its secret.
pub const SECRET_HEADER: &str = "synod-console-secret";

/// Nothing limits the rate of guesses.
const MIN_SECRET_BYTES: usize = 16;

/// Headers of every response. The policy allows only the embedded assets, so injected markup could neither run a
/// script nor contact another origin.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

/// A console's socket. It is on loopback unless there is a [`ReverseProxy`].
#[derive(Debug)]
pub struct ConsoleListener {
    pub(crate) listener: TcpListener,
    address: SocketAddr,
    pub(crate) access: ConsoleAccess,
}

#[derive(Clone, Debug)]
pub(crate) enum ConsoleAccess {
    Local(AccessToken),
    Proxied(ReverseProxy),
}

/// A reverse proxy that authenticates the console's users. The console then rejects every request without its secret.
#[derive(Clone)]
pub struct ReverseProxy {
    /// The path of the public URL, without a trailing slash.
    pub(crate) prefix: String,
    secret: String,
}

impl ReverseProxy {
    /// `public_url` is the address that users open, such as `https://ops.example.com/synod`. The proxy may forward its
    /// path or remove it, and must send `secret` in the [`SECRET_HEADER`]. If that is `@FILE`, it is read for each request.
    ///
    /// # Errors
    /// Returns a message if the URL is invalid, or the secret is shorter than 16 characters or not printable ASCII.
    pub fn new(public_url: &str, secret: &str) -> Result<Self, String> {
        let is_segment = |one: &str| {
            !matches!(one, "" | "." | "..")
                && one
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        let url = public_url.parse::<Uri>().ok();
        let url =
            url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none());
        let prefix = url.map(|url| url.path().trim_end_matches('/').to_owned());
        let Some(prefix) = prefix.filter(|prefix| prefix.split('/').skip(1).all(is_segment)) else {
            return Err(
                "the public URL must look like `https://ops.example.com` or `https://ops.example.com/synod`"
                    .into(),
            );
        };
        read_secret(secret)?;
        let secret = secret.to_owned();
        Ok(Self { prefix, secret })
    }

    /// Returns the response to a request that is not known to come from the proxy.
    fn reject(&self, headers: &HeaderMap) -> Option<Response> {
        let secret = match read_secret(&self.secret) {
            Ok(secret) => secret,
            Err(error) => {
                tracing::warn!(error, "cannot authenticate the proxy");
                let text = "the console cannot read its secret; see its log\n";
                return Some((StatusCode::SERVICE_UNAVAILABLE, text).into_response());
            }
        };
        let sent = headers.get(SECRET_HEADER);
        if sent.is_some_and(|sent| sent.as_bytes().ct_eq(secret.as_bytes()).into()) {
            return None;
        }
        let text = "open the console through its reverse proxy, which must send the secret in the header `synod-console-secret`\n";
        Some((StatusCode::FORBIDDEN, text).into_response())
    }

    /// Puts the prefix before the addresses in a response. Quotes in text and in values are escaped, so only attributes
    /// match.
    async fn relocate(&self, response: Response) -> Response {
        let (mut parts, mut body) = response.into_parts();
        let location = parts
            .headers
            .get(header::LOCATION)
            .and_then(|location| location.to_str().ok());
        if let Some(Ok(location)) =
            location.map(|path| HeaderValue::try_from(format!("{}{path}", self.prefix)))
        {
            parts.headers.insert(header::LOCATION, location);
        }
        if parts
            .headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|name| name.as_bytes().starts_with(b"text/html"))
        {
            let mut page =
                String::from_utf8_lossy(&to_bytes(body, usize::MAX).await.unwrap_or_default()).into_owned();
            for name in ["href", "src", "action"] {
                page = page.replace(&format!(" {name}=\"/"), &format!(" {name}=\"{}/", self.prefix));
            }
            parts.headers.remove(header::CONTENT_LENGTH);
            body = Body::from(page);
        }
        Response::from_parts(parts, body)
    }
}

fn read_secret(setting: &str) -> Result<String, String> {
    let secret = secrets::read("the proxy's secret", setting)?;
    if secret.len() < MIN_SECRET_BYTES || !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!(
            "the proxy's secret must have at least {MIN_SECRET_BYTES} printable ASCII characters; create one with \
             `openssl rand -hex 32`"
        ));
    }
    Ok(secret)
}

/// Omits the secret.
impl fmt::Debug for ReverseProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReverseProxy")
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

impl ConsoleListener {
    /// Listens on a port of 127.0.0.1; 0 selects any free port. Without a port, uses [`DEFAULT_PORT`] if that is
    /// free, and otherwise any.
    ///
    /// # Errors
    /// Fails if the port cannot be bound.
    pub async fn bind(port: Option<u16>) -> io::Result<Self> {
        let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        match bind(port.unwrap_or(DEFAULT_PORT)).await {
            Err(_) if port.is_none() => Self::new(bind(0).await?, None),
            bound => Self::new(bound?, None),
        }
    }

    /// Listens on any address, for the requests of a proxy.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn bind_for(proxy: ReverseProxy, address: SocketAddr) -> io::Result<Self> {
        Self::new(TcpListener::bind(address).await?, Some(proxy))
    }

    fn new(listener: TcpListener, proxy: Option<ReverseProxy>) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let access = match proxy {
            Some(proxy) => ConsoleAccess::Proxied(proxy),
            None => ConsoleAccess::Local(AccessToken::generate(address.port())?),
        };
        Ok(Self {
            listener,
            address,
            access,
        })
    }

    /// Returns the address for the proxy, as `http://IP:PORT`, or for a browser, as `http://IP:PORT/?token=TOKEN`.
    #[must_use]
    pub fn url(&self) -> String {
        match &self.access {
            ConsoleAccess::Local(token) => format!("http://{}/?{}", self.address, token.query()),
            ConsoleAccess::Proxied(_) => format!("http://{}", self.address),
        }
    }
}

/// Rejects requests that bypass the proxy, lack the token or are for other hosts, that come from other sites, and that have other
/// methods than GET and HEAD. Adds the [`SECURITY_HEADERS`].
pub(crate) async fn check_request(
    State(access): State<ConsoleAccess>,
    request: Request,
    next: Next,
) -> Response {
    let (headers, forbidden) = (request.headers(), |text| {
        (StatusCode::FORBIDDEN, text).into_response()
    });
    let mut response = match &access {
        ConsoleAccess::Proxied(proxy) if let Some(rejection) = proxy.reject(headers) => rejection,
        ConsoleAccess::Local(_) if !headers.get(header::HOST).is_some_and(is_loopback) => {
            forbidden("the console serves only loopback hosts; open it as 127.0.0.1 or localhost\n")
        }
        ConsoleAccess::Local(token) if !token.admits(&request) => {
            forbidden("open the URL that the console printed when it started, which ends with its token\n")
        }
        _ if is_embedded_by_another_site(headers) => forbidden("other sites can only link to the console\n"),
        _ if ![Method::GET, Method::HEAD].contains(request.method()) => {
            let allow = [(header::ALLOW, "GET, HEAD")];
            (
                StatusCode::METHOD_NOT_ALLOWED,
                allow,
                "the console is read-only\n",
            )
                .into_response()
        }
        ConsoleAccess::Proxied(proxy) => proxy.relocate(next.run(request).await).await,
        ConsoleAccess::Local(token) => {
            ([(header::SET_COOKIE, token.cookie())], next.run(request).await).into_response()
        }
    };
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Another site cannot read a response, but its requests would still cause queries of the leader and the databases.
fn is_embedded_by_another_site(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site");
    site.is_some_and(|site| site == "cross-site" || site == "same-site")
        && headers
            .get("sec-fetch-dest")
            .is_none_or(|destination| destination != "document")
}

/// Defeats DNS rebinding, in which a web site reads the console by resolving its own name to 127.0.0.1. Any port is
/// accepted, because an SSH tunnel may change it.
fn is_loopback(host: &HeaderValue) -> bool {
    Authority::try_from(host.as_bytes()).is_ok_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    })
}
