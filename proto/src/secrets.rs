//! Keeps the passwords in database and broker URLs out of messages and process listings.

use std::ffi::OsString;
use std::{env, fs};

/// Checks that a driver will not take a URL's password for something that it prints: a host, a database name
/// or an unknown parameter.
///
/// # Errors
/// Returns how to fix the URL, without quoting it.
pub fn check_url(url: &str) -> Result<(), &'static str> {
    let (_, rest) = url.split_once("://").unwrap_or_default();
    let (_, after_host) = rest.split_once(['/', '?', '#']).unwrap_or_default();
    if after_host.contains('@') {
        return Err(
            "the URL has an `@` after its host; percent-encode `/`, `?`, `#` and `@` in the password and in \
             parameters",
        );
    }
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let mut unsupported = query.split('&').filter(|pair| !pair.starts_with("password="));
    let after_user = location.rsplit('@').next().unwrap_or_default();
    if sets_password(after_user) || unsupported.any(sets_password) {
        return Err("the URL has an unsupported password parameter, such as `sslpassword`; remove it");
    }
    Ok(())
}

/// Returns the URL that an option's value stands for: the contents of the file if the value is `@FILE`,
/// otherwise the value itself.
///
/// # Errors
/// Fails if the file cannot be read, or the URL does not pass [`check_url`].
pub fn read_url(value: &str) -> Result<String, String> {
    let url = match value.strip_prefix('@') {
        Some(path) => fs::read_to_string(path)
            .map(|contents| contents.trim().to_owned())
            .map_err(|error| format!("cannot read the URL from {}: {error}", redact(path)))?,
        None => value.to_owned(),
    };
    check_url(&url)?;
    Ok(url)
}

/// Returns a warning if this process's command line contains a password. Arguments after `--` are another
/// command's.
#[must_use]
pub fn command_line_warning() -> Option<&'static str> {
    let own = env::args_os().take_while(|argument| argument != "--");
    with_passwords(own).next().map(|_| {
        "other local users can see the password on this command line; pass the URL in an environment \
         variable, or in a file as `@FILE`"
    })
}

/// Redacts this process's arguments that contain a password, in a message that may quote them.
#[must_use]
pub fn redact_arguments(message: &str) -> String {
    with_passwords(env::args_os()).fold(message.to_owned(), |message, argument| {
        message.replace(&argument, &redact(&argument))
    })
}

/// Returns the arguments that contain a password, without any leading `--option=`.
fn with_passwords(arguments: impl Iterator<Item = OsString>) -> impl Iterator<Item = String> {
    arguments.filter_map(|argument| {
        let argument = argument.to_string_lossy();
        let option = argument.split_once('=').filter(|_| argument.starts_with("--"));
        let value = option.map_or(&*argument, |(_, value)| value);
        has_password(value).then(|| value.to_owned())
    })
}

fn redact(value: &str) -> String {
    match value.split_once("://") {
        _ if !has_password(value) => value.to_owned(),
        Some((scheme, _)) if !has_password(scheme) => format!("{scheme}://…"),
        _ => "…".to_owned(),
    }
}

/// Returns whether a URL or a connection string, which may be malformed, contains a password.
fn has_password(value: &str) -> bool {
    let (_, rest) = value.split_once("://").unwrap_or_default();
    let (user_info, _) = rest.rsplit_once('@').unwrap_or_default();
    user_info.contains(':') || sets_password(value)
}

fn sets_password(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["password=", "passwd=", "pass=", "pwd="]
        .iter()
        .any(|name| text.contains(name))
}
