//! Follows a language's guide. `tests/repository/tests/guides.rs` checks that a guide has no other code.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use synod::Participant;
use synod_rigs::dev::{DevCluster, with_database};
use synod_rigs::process::{ChildProcess, ReservedPort, Signal, binary, command, command_in_path, run};
use synod_rigs::{eventually, wait_for_listener};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::sql::Sql;

/// Returns what the reader of a language sees, in the order of the site's contents: that language's own pages, and the pages
/// with tabs, without the tabs of the other languages.
pub fn guide(language: &str) -> String {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../coordinator/docs");
    let read = |path: &str| std::fs::read_to_string(docs.join(path)).expect(path);
    let (summary, directory) = (read("SUMMARY.md"), format!("develop/{language}/"));
    assert!(
        summary.contains(&directory),
        "SUMMARY.md has no page in {directory}"
    );
    let targets = summary
        .lines()
        .filter_map(|line| line.split_once("](")?.1.strip_suffix(')'));
    let mut pages = Vec::new();
    for path in targets.filter(|path| path.starts_with("develop/")) {
        let page = read(path);
        if path.starts_with(&directory) || page.contains("\n<!-- tabs -->\n") {
            pages.push(select_tabs(&page, language));
        }
    }
    pages.join("\n")
}

/// Removes the tabs of the other languages. A tab is a subsection between `<!-- tabs -->` and `<!-- /tabs -->`, whose heading
/// names its language.
fn select_tabs(page: &str, language: &str) -> String {
    let mut selected = String::new();
    let (mut is_in_code, mut is_in_tabs, mut is_shown) = (false, false, true);
    for line in page.lines() {
        is_in_code ^= line.starts_with("```");
        if line == "<!-- tabs -->" {
            is_in_tabs = true;
        } else if line == "<!-- /tabs -->" {
            (is_in_tabs, is_shown) = (false, true);
        } else if is_in_tabs && !is_in_code && line.starts_with('#') {
            is_shown = line.trim_start_matches(['#', ' ']).eq_ignore_ascii_case(language);
        } else if is_shown {
            selected.extend([line, "\n"]);
        }
    }
    selected
}

/// Returns the language and the contents of each code block.
fn blocks(pages: &str) -> impl Iterator<Item = (&str, &str)> {
    let fenced = pages.split("```").skip(1).step_by(2);
    fenced.map(|block| block.split_once('\n').unwrap())
}

/// Returns the contents of all code blocks in this language.
pub fn code(pages: &str, language: &str) -> String {
    let matching = blocks(pages).filter(|block| block.0 == language);
    matching.map(|block| block.1).collect()
}

/// Returns the files that the reader saves, by path. A block that starts with a path in a comment is appended to that
/// file.
pub fn files(pages: &str) -> BTreeMap<&str, String> {
    let mut files = BTreeMap::<_, String>::new();
    for (_, block) in blocks(pages) {
        if let Some(path) = path_of(block) {
            files.entry(path).or_default().push_str(block);
        }
    }
    files
}

/// Returns the path that the block's first line names in a comment.
fn path_of(block: &str) -> Option<&str> {
    match Vec::from_iter(block.lines().next()?.split(' '))[..] {
        ["//" | "#", path] | ["<!--", path, "-->"] => Some(path),
        _ => None,
    }
}

/// Returns each command of a transcript, and what it prints.
pub fn exchanges(transcript: &str) -> Vec<(&str, &str)> {
    let commands = transcript
        .trim_start_matches("$ ")
        .split("\n$ ")
        .map(str::trim_end);
    commands
        .map(|text| text.split_once('\n').unwrap_or((text, "")))
        .collect()
}

/// Returns a command that runs a script in this directory.
pub fn shell(directory: &Path, script: &str) -> Command {
    let mut shell = command_in_path("bash");
    shell.args(["-euc", script]).current_dir(directory);
    shell
}

/// Runs a script that may take minutes, and asserts that it succeeds. Returns its output.
pub async fn succeed(mut script: Command) -> String {
    script.stderr(std::process::Stdio::piped());
    // With an empty build cache on a busy machine, Go's lints take over 20 minutes. `tests/run` ends a step after 60.
    let output = ChildProcess::spawn("script", script)
        .output(Duration::from_mins(35))
        .await;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    format!("{stdout}\n{stderr}")
}

/// Converts the URL of a [`synod_conformance::PrivateServer`]'s PostgreSQL database.
pub fn jdbc_url(url: &str) -> String {
    let url = reqwest::Url::parse(url).unwrap();
    let (host, port, user) = (url.host_str().unwrap(), url.port().unwrap(), url.username());
    let password = url.password().unwrap_or_default();
    format!(
        "jdbc:postgresql://{host}:{port}{}?user={user}&password={password}",
        url.path()
    )
}

pub struct Tutorial<'a> {
    /// The result of [`guide`].
    pub pages: &'a str,
    /// The built package.
    pub package: &'a Path,
    /// Shell commands that precede each `sh` block.
    pub prepare: &'a str,
    /// Shell commands that precede everything after the first `sh` block, which installs the package.
    pub activate: &'a str,
    /// What the guide's own test prints once it has passed.
    pub test_summary: &'a str,
}

impl Tutorial<'_> {
    /// Follows the blocks in order, in an empty project. The first service that a guide starts listens on port 8001, and
    /// later ones on port 8000. The last transcript is that of the whole shop.
    pub async fn follow(&self) {
        let project = tempfile::tempdir().unwrap();
        let ports = [(); 2].map(|()| ReservedPort::take());
        let addresses = ports.each_ref().map(ReservedPort::address);
        let [inventory_port, shop_port] = addresses
            .each_ref()
            .map(|address| address.rsplit_once(':').unwrap().1);
        // In one pass, because a free port may contain the other number.
        let parts = self
            .pages
            .split("8001")
            .map(|part| part.replace("8000", shop_port));
        let pages = Vec::from_iter(parts).join(inventory_port);

        let mut terminal = Terminal {
            directory: project.path(),
            dev: DevCluster::start(project.path(), &["orders", "inventory"]).await,
            activate: "",
            addresses: &addresses,
            services: Vec::new(),
        };
        let mut transcripts_left = blocks(&pages).filter(|block| block.0 == "console").count();
        assert!(transcripts_left > 0, "the guide has no transcript to check");
        let mut printed = String::new();
        for (language, block) in blocks(&pages) {
            if let Some(path) = path_of(block) {
                append(&project.path().join(path), block);
            } else if language == "sh" {
                let mut script = terminal.command(&format!("{}\n{block}", self.prepare));
                script.env("SYNOD_SDK", self.package);
                printed += &succeed(script).await;
                terminal.activate = self.activate;
            } else if language == "console" {
                transcripts_left -= 1;
                match transcripts_left {
                    0 => terminal.run_shop(block).await,
                    _ => terminal.replay(block).await,
                }
            }
        }
        assert!(
            printed.contains(self.test_summary),
            "the guide's own test has not run: {printed}"
        );
    }
}

fn append(path: &Path, text: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    let earlier = std::fs::read_to_string(path).unwrap_or_default();
    std::fs::write(path, earlier + text).unwrap();
}

/// The shell in which the reader has pasted the `export` lines.
struct Terminal<'a> {
    directory: &'a Path,
    activate: &'a str,
    /// Of the first service, and of later ones.
    addresses: &'a [String; 2],
    /// The background jobs, in the order of their start.
    services: Vec<Option<ChildProcess>>,
    dev: DevCluster,
}

impl Terminal<'_> {
    fn command(&self, script: &str) -> Command {
        let mut command = shell(
            self.directory,
            &[self.activate, &self.dev.output.exports(), script].join("\n"),
        );
        command.env("SYNOD_BINARY", binary("synod"));
        command
    }

    async fn replay(&mut self, transcript: &str) {
        for (line, expected) in exchanges(transcript) {
            if let Some(start) = line.strip_suffix('&') {
                let count = self.services.len();
                let command = self.command(&format!("exec env {start} >&2"));
                let mut service = ChildProcess::start(&format!("service-{count}"), command, self.directory);
                wait_for_listener(&mut service, &self.addresses[count.min(1)]).await;
                self.services.push(Some(service));
            } else if let Some(job) = line.strip_prefix("kill %") {
                let service = self.services[job.parse::<usize>().unwrap() - 1].take();
                service.unwrap().terminate().await;
            } else if line.starts_with("psql ") {
                wait_for_rows(self.dev.database_url(), line, expected).await;
            } else if line.starts_with("curl ") {
                assert_eq!(post(line).await, expected, "{line}: {}", self.logs());
            } else {
                let output = run(self.command(line)).await;
                let [stdout, stderr] =
                    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
                assert_eq!(stdout.trim_end(), expected, "{line}: {stderr}\n{}", self.logs());
            }
        }
    }

    async fn run_shop(&mut self, transcript: &str) {
        let (start, requests) = transcript.split_at(transcript.rfind("&\n").unwrap() + 2);
        self.replay(start).await;
        let shop = RunningShop {
            service: self.services.pop().flatten().unwrap(),
            address: &self.addresses[1],
            database_url: self.dev.database_url(),
            coordinators: &self.dev.output.coordinators,
        };
        shop.check(requests, post).await;
    }

    fn logs(&self) -> String {
        self.services
            .iter()
            .flatten()
            .map(ChildProcess::log_output)
            .collect()
    }
}

/// Returns what `curl -X POST ADDRESS/PATH` prints.
async fn post(line: &str) -> String {
    let target = line.rsplit(' ').next().unwrap().trim_start_matches("http://");
    let response = reqwest::Client::new()
        .post(format!("http://{target}"))
        .send()
        .await
        .unwrap();
    response.text().await.unwrap().trim_end().to_owned()
}

/// Repeats the query of a `psql` command, because messages, confirms and cancels follow in the background.
pub async fn wait_for_rows(database_url: &str, line: &str, expected: &str) {
    let select = line.split('"').nth(1).unwrap();
    let database_url = &match line.contains("$INVENTORY_DATABASE_URL") {
        true => with_database(database_url, "inventory"),
        false => database_url.to_owned(),
    };
    eventually(&format!("`{select}` returns `{expected}`"), async || {
        query(database_url, select).await == expected
    })
    .await;
}

/// The service of a guide that takes the orders.
pub struct RunningShop<'a> {
    pub service: ChildProcess,
    pub address: &'a str,
    pub database_url: &'a str,
    /// Separated by commas.
    pub coordinators: &'a str,
}

impl RunningShop<'_> {
    /// Replays the transcript, and checks what it cannot show: the label, the lock and the shutdown. `curl` returns what
    /// such a command prints.
    pub async fn check(mut self, transcript: &str, curl: impl AsyncFn(&str) -> String) {
        let exchanges = exchanges(transcript);
        for &(line, expected) in &exchanges {
            if line.starts_with("psql ") {
                wait_for_rows(self.database_url, line, expected).await;
            } else {
                assert_eq!(curl(line).await, expected, "{}", self.service.log_output());
            }
        }
        let last_request = |text| {
            let mut requests = exchanges.iter().filter(|(line, _)| line.starts_with("curl "));
            *requests.rfind(|(line, _)| line.contains(text)).unwrap()
        };

        // The order is repeated, because a new leader has no history.
        eventually("the rejected order is found by its label", async || {
            curl(last_request("A2").0).await;
            let listed = self.cli("txn list --label order=A2").await;
            listed.contains("aborted")
        })
        .await;

        let builder = Participant::builder().coordinators(self.coordinators.split(','));
        let participant = builder.connect().await.unwrap();
        let lease = participant.lease(Duration::from_secs(60)).await.unwrap();
        let lock = lease.lock("billing").await.unwrap();
        let stop = async {
            eventually("the request waits for the lock", async || {
                let locks = self.cli("lock list --json").await.replace(' ', "");
                locks.contains(r#""waiting_count":1"#)
            })
            .await;
            self.service.signal(Signal::TERM);
            let is_closed = async || TcpStream::connect(self.address).await.err();
            eventually("the service stops listening", is_closed).await;
            lock.release().await.unwrap();
        };
        let (bill, expected) = last_request("/invoices");
        let (printed, ()) = tokio::join!(curl(bill), stop);
        assert_eq!(printed, expected, "{}", self.service.log_output());
        eventually("the service exits", async || self.service.has_exited()).await;
    }

    async fn cli(&self, arguments: &str) -> String {
        let mut cli = command("synod");
        cli.args(arguments.split(' '))
            .env("SYNOD_ENDPOINTS", self.coordinators);
        String::from_utf8(run(cli).await.stdout).unwrap()
    }
}

/// Returns one line per row, with its first column.
async fn query(url: &str, select: &str) -> String {
    let mut connection = Sql::connect(url).await.unwrap();
    connection.run(select).await.unwrap().join("\n")
}
