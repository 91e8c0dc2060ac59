//! Runs `synod console`, and reads its pages without a browser.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::eventually_within;
use crate::metrics::get;
use crate::process::{ChildProcess, Signal};

/// Time for a page to show a state. A step is overdue 10 s after its deadline, and a console may pause for 30 s
/// between two checks of a database.
pub const PAGE_TIMEOUT: Duration = Duration::from_secs(90);

/// The URL that a console prints, in its parts.
#[derive(Clone, Debug)]
pub struct ConsoleUrl {
    /// `IP:PORT`.
    pub address: String,
    /// `token=TOKEN`.
    query: String,
}

impl ConsoleUrl {
    pub fn parse(url: &str) -> Self {
        let parts = url.strip_prefix("http://").and_then(|rest| rest.split_once("/?"));
        let (address, query) = parts.unwrap_or_else(|| panic!("`{url}` is not a URL with a token"));
        Self {
            address: address.to_owned(),
            query: query.to_owned(),
        }
    }

    /// Waits until the process prints its URL.
    pub async fn read(process: &mut ChildProcess) -> Self {
        Self::parse(&process.line("console").await)
    }

    /// Adds the token to a path, which may have a query.
    pub fn target(&self, path: &str) -> String {
        let separator = if path.contains('?') { '&' } else { '?' };
        format!("{path}{separator}{}", self.query)
    }

    /// Returns the whole URL of a path, with the token.
    pub fn page(&self, path: &str) -> String {
        format!("http://{}{}", self.address, self.target(path))
    }
}

/// A console on a free port. Dropping it kills the process.
pub struct ConsoleProcess {
    url: ConsoleUrl,
    process: ChildProcess,
}

impl ConsoleProcess {
    /// Starts a console in the cluster's directory with additional flags, and with the named certificate or without TLS.
    pub async fn start(cluster: &Cluster, certificate: Option<&str>, flags: &[&str]) -> Self {
        let mut command = cluster.cli_command(certificate, &["console", "--port", "0"]);
        command.args(flags);
        command.current_dir(cluster.directory());
        let mut process = ChildProcess::start("console", command, cluster.directory());
        Self {
            url: ConsoleUrl::read(&mut process).await,
            process,
        }
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Returns a page's markup, whatever its status.
    pub async fn html(&self, path: &str) -> String {
        let response = get(&self.url.address, &self.url.target(path)).await;
        response.expect("the console responds").1
    }

    /// Waits until a page shows all of the phrases, and returns its text.
    pub async fn wait_for_page(&self, path: &str, phrases: &[&str]) -> String {
        let mut previous = String::new();
        eventually_within(
            PAGE_TIMEOUT,
            &format!("{phrases:?} on the page {path}"),
            async || {
                let (_, page) = get(&self.url.address, &self.url.target(path))
                    .await
                    .filter(|(code, _)| *code == 200)?;
                let text = without_tags(&page);
                // Ages change every second, and would flood the output of a failed test.
                let words = text.replace(|one: char| one.is_ascii_digit(), "");
                if words != previous {
                    println!("{path}: {text}");
                    previous = words;
                }
                phrases.iter().all(|phrase| text.contains(phrase)).then_some(text)
            },
        )
        .await
    }
}

/// Replaces the tags of an HTML page with spaces, and collapses its whitespace.
pub fn without_tags(page: &str) -> String {
    let texts = page.split('<').filter_map(|part| Some(part.split_once('>')?.1));
    Vec::from_iter(texts.flat_map(str::split_whitespace)).join(" ")
}

/// Returns each part of a page that lies between `start` and the next `end`.
pub fn between<'a>(page: &'a str, start: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    page.split(start)
        .skip(1)
        .filter_map(move |rest| Some(rest.split_once(end)?.0))
}

/// Decodes the entities that the console writes.
pub fn unescape(text: &str) -> String {
    let text = text.replace("&lt;", "<").replace("&gt;", ">");
    text.replace("&quot;", "\"").replace("&amp;", "&")
}
