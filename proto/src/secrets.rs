//! Reads secrets from files, and keeps the passwords in URLs out of messages and process listings.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::{Mutex, PoisonError};
use std::{env, fs, io};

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

/// Returns whether a setting has the form `@FILE`.
#[must_use]
pub fn is_file(setting: &str) -> bool {
    setting.starts_with('@')
}

/// Returns the secret that a setting stands for: the contents of the file without surrounding whitespace or a byte order mark if the setting
/// is `@FILE`, otherwise the setting itself. Call it for each use, because the secret may have been rotated.
///
/// # Errors
/// Fails if the file cannot be read or is empty. `what` names the secret in the message.
pub fn read(what: &str, setting: &str) -> Result<String, String> {
    let Some(path) = setting.strip_prefix('@') else {
        return Ok(setting.to_owned());
    };
    let problem = match read_file(path) {
        Ok(contents) => match contents.trim_start_matches('\u{feff}').trim() {
            "" => "the file is empty".to_owned(),
            secret => return Ok(secret.to_owned()),
        },
        Err(error) => error.to_string(),
    };
    // Anything else could be a password that starts with `@`.
    let is_path = ["/", "./", "../"].iter().any(|start| path.starts_with(start));
    let file = if is_path { path } else { "the file named after `@`" };
    Err(format!("cannot read {what} from {file}: {problem}"))
}

/// Remembers the contents of a pipe, such as the standard input, because that can be read only once.
fn read_file(path: &str) -> io::Result<String> {
    static PIPES: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
    if fs::metadata(path)?.is_file() {
        return crate::files::read_text(path);
    }
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    if !pipes.contains_key(path) {
        pipes.insert(path.to_owned(), crate::files::read_text(path)?);
    }
    Ok(pipes[path].clone())
}

/// [Reads](read) a URL.
///
/// # Errors
/// Also fails if the URL does not pass [`check_url`].
pub fn read_url(setting: &str) -> Result<String, String> {
    let url = read("the URL", setting)?;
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
