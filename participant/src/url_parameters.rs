//! Rejects the parameters of a URL that its driver would ignore. One of them may be a request for TLS.

/// A parameter's spellings. Messages use the first.
pub(crate) type Parameter = &'static [&'static str];

/// Why a URL cannot be used. No message contains a password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlError {
    /// The URL may come from a file that is still being written.
    #[error("{0}")]
    Malformed(String),
    #[error("{0}")]
    UnknownParameter(String),
}

/// Returns the first spelling and the percent-encoded value of each parameter. `tls_advice` says how to ask for TLS.
pub(crate) fn parse<'a>(
    url: &'a str,
    known: &[Parameter],
    tls_advice: &str,
) -> Result<Vec<(&'static str, &'a str)>, UrlError> {
    let (_, query) = url.split_once('?').unwrap_or_default();
    let malformed = || {
        let text = "parameters must have the form `?NAME=VALUE&NAME=VALUE`; percent-encode `?`, `&`, `;` and `#` in a value";
        UrlError::Malformed(text.to_owned())
    };
    if url.contains('#') || query.contains(['?', ';']) {
        return Err(malformed());
    }
    let mut parameters = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').ok_or_else(malformed)?;
        let is_given = |wanted| parameters.iter().any(|&(name, _)| name == wanted);
        let Some(spellings) = known.iter().find(|spellings| spellings.contains(&name)) else {
            // The name could be the rest of a password that contains `&`.
            let which = match is_given("password") {
                true => "after `password`".to_owned(),
                false => format!("`{name}`"),
            };
            let names = Vec::from_iter(known.iter().map(|spellings| spellings[0])).join(", ");
            return Err(UrlError::UnknownParameter(format!(
                "unknown parameter {which}; for TLS, use {tls_advice}; the supported parameters are {names}"
            )));
        };
        if is_given(spellings[0]) {
            return Err(UrlError::Malformed(format!(
                "the parameter `{name}` is given twice"
            )));
        }
        parameters.push((spellings[0], value));
    }
    Ok(parameters)
}
