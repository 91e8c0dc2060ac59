//! Follows a language's guide. `tests/repository/tests/guides.rs` checks that a guide has no other code.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use synod::Participant;
use synod_processes::process::{ChildProcess, ReservedPort, Signal, binary, command, command_in_path, run};
use synod_processes::{eventually, wait_for_listener};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::sql::Sql;

/// Returns the language and the contents of each code block.
fn blocks(readme: &str) -> impl Iterator<Item = (&str, &str)> {
    let fenced = readme.split("```").skip(1).step_by(2);
    fenced.map(|block| block.split_once('\n').unwrap())
}

/// Returns the contents of all code blocks in this language.
pub fn code(readme: &str, language: &str) -> String {
    let matching = blocks(readme).filter(|block| block.0 == language);
    matching.map(|block| block.1).collect()
}

/// Returns the files that the reader saves, by path. A block that starts with a path in a comment is appended to that
/// file.
pub fn files(readme: &str) -> BTreeMap<&str, String> {
    let mut files = BTreeMap::<_, String>::new();
    for (_, block) in blocks(readme) {
        let first_line = Vec::from_iter(block.lines().next().unwrap().split(' '));
        if let ["//" | "#", path] | ["<!--", path, "-->"] = first_line[..] {
            files.entry(path).or_default().push_str(block);
        }
    }
    files
}

/// Returns a command that runs a script in this directory.
pub fn shell(directory: &Path, script: &str) -> Command {
    let mut shell = command_in_path("bash");
    shell.args(["-euc", script]).current_dir(directory);
    shell
}

/// Runs a script that may take minutes, and asserts that it succeeds.
pub async fn succeed(mut script: Command) {
    script.stderr(std::process::Stdio::piped());
    let output = ChildProcess::spawn("script", script)
        .output(Duration::from_secs(600))
        .await;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{stdout}\n{stderr}");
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

/// `synod dev --postgres`, with which every guide begins, on free ports.
pub struct DevCluster {
    /// The `export` lines that it has printed.
    pub exports: String,
    pub database_url: String,
    /// Separated by commas.
    pub coordinators: String,
    _process: ChildProcess,
}

impl DevCluster {
    /// Keeps its log in `directory`.
    pub async fn start(directory: &Path) -> Self {
        let mut dev = command("synod");
        dev.args(["dev", "--postgres", "--ports=0,0,0", "--listen=127.0.0.1:0"]);
        let mut dev = ChildProcess::start("dev", dev, directory);
        let (mut exports, mut database_url, mut coordinators) = (String::new(), None, None);
        while coordinators.is_none() || !exports.contains("SYNOD_AGENT") {
            let line = dev.line("").await;
            if let Some(addresses) = line.strip_prefix("ready ") {
                coordinators = Some(addresses.to_owned());
            }
            if let Some(url) = line.strip_prefix("export DATABASE_URL=") {
                database_url = Some(url.to_owned());
            }
            if line.starts_with("export ") {
                exports += &format!("{line}\n");
            }
        }
        Self {
            exports,
            database_url: database_url.unwrap(),
            coordinators: coordinators.unwrap(),
            _process: dev,
        }
    }

    /// Returns the URL of another database on its server.
    pub fn url_of(&self, database: &str) -> String {
        format!("{}/{database}", self.database_url.rsplit_once('/').unwrap().0)
    }
}

pub struct Tutorial<'a> {
    pub readme: &'a str,
    /// The built package.
    pub package: &'a Path,
    /// Shell commands that precede the installation.
    pub prepare: &'a str,
    /// Shell commands that precede the start of the service.
    pub activate: &'a str,
    /// The README's port, which is replaced.
    pub port: &'a str,
}

impl Tutorial<'_> {
    /// Runs it in an empty project.
    pub async fn follow(&self) {
        let (project, port) = (tempfile::tempdir().unwrap(), ReservedPort::take());
        let (project, address) = (project.path(), port.address());
        let port = address.rsplit_once(':').unwrap().1;
        for (path, source) in files(self.readme) {
            let path = project.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, source).unwrap();
        }
        let dev = DevCluster::start(project).await;
        let (exports, url) = (&dev.exports, &dev.database_url);
        let script = [exports, self.prepare, &code(self.readme, "sh")].join("\n");
        let mut install_and_test = shell(project, &script);
        install_and_test
            .env("SYNOD_SDK", self.package)
            .env("SYNOD_BINARY", binary("synod"));
        succeed(install_and_test).await;
        let invoices = query(&dev.url_of("test"), "SELECT order_id FROM invoices").await;
        assert_eq!(invoices, "T1", "the guide's own test has not run");

        let session = code(self.readme, "console").replace(self.port, port);
        let (start, transcript) = session.split_once('\n').unwrap();
        let start = start.trim_matches(['$', '&']);
        let mut service = shell(
            project,
            &format!("{}\n{exports}\nexec env {start}", self.activate),
        );
        service
            .env("SERVER_PORT", port)
            .env("PORT", port)
            .env("UVICORN_PORT", port);
        let mut service = ChildProcess::start("service", service, project);
        wait_for_listener(&mut service, &address).await;
        let curl = async |line: &str| {
            let url = format!("http://{address}/{}", line.split_once('/').unwrap().1);
            let response = reqwest::Client::new().post(url).send().await.unwrap();
            response.text().await.unwrap()
        };
        let shop = RunningShop {
            service,
            address: &address,
            database_url: url,
            coordinators: &dev.coordinators,
        };
        shop.check(transcript, curl).await;
    }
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
        let exchanges = transcript.split("$ ").skip(1);
        let exchanges = Vec::from_iter(exchanges.map(|text| text.trim_end().split_once('\n').unwrap()));
        for &(line, expected) in &exchanges {
            if line.starts_with("psql ") {
                // Messages, confirms and cancels follow in the background.
                let select = line.split('"').nth(1).unwrap();
                eventually(&format!("`{select}` returns `{expected}`"), async || {
                    (query(self.database_url, select).await == expected).then_some(())
                })
                .await;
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
            listed.contains("aborted").then_some(())
        })
        .await;

        let builder = Participant::builder().coordinators(self.coordinators.split(','));
        let participant = builder.connect().await.unwrap();
        let lease = participant.lease(Duration::from_secs(60)).await.unwrap();
        let lock = lease.lock("billing").await.unwrap();
        let stop = async {
            eventually("the request waits for the lock", async || {
                let locks = self.cli("lock list --json").await.replace(' ', "");
                locks.contains(r#""waiting_count":1"#).then_some(())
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
        eventually("the service exits", async || {
            self.service.has_exited().then_some(())
        })
        .await;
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
