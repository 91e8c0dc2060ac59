//! Follows the tutorial in an SDK's README.

use std::path::Path;
use std::time::Duration;

use synod_conformance::PrivateServer;
use synod_processes::process::{ChildProcess, ReservedPort, command, command_in_path};
use synod_processes::wait_for_listener;
use tokio::process::Command;

/// Returns the contents of the first code block in this language.
pub fn block<'a>(readme: &'a str, language: &str) -> &'a str {
    let (_, rest) = readme.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0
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

/// Converts the URL of a [`PrivateServer`]'s PostgreSQL database.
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
    pub readme: &'a str,
    /// The language of each code block that the reader saves, and the path of its file.
    pub files: &'a [(&'a str, &'a str)],
    /// The built package.
    pub package: &'a Path,
    /// Shell commands that precede the installation, and the start of the service.
    pub prepare: &'a str,
    pub activate: &'a str,
    /// The README's port, which is replaced.
    pub port: &'a str,
}

impl Tutorial<'_> {
    /// Runs it in an empty project.
    pub async fn follow(&self) {
        let (project, server, port) = (
            tempfile::tempdir().unwrap(),
            PrivateServer::postgres().unwrap(),
            ReservedPort::take(),
        );
        let (project, url, address) = (
            project.path(),
            server.create_database("shop").unwrap(),
            port.address(),
        );
        let port = address.rsplit_once(':').unwrap().1;
        for (language, path) in self.files {
            let path = project.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, block(self.readme, language)).unwrap();
        }
        let mut install = shell(
            project,
            &format!(
                "{}\n{}\n{}",
                self.prepare,
                self.activate,
                block(self.readme, "sh")
            ),
        );
        install.env("SYNOD_SDK", self.package);
        succeed(install).await;

        let mut dev = command("synod");
        dev.args(["dev", "--ports=0,0,0", "--listen=127.0.0.1:0", "--database", &url]);
        let (mut dev, mut export) = (ChildProcess::start("dev", dev, project), String::new());
        while !export.starts_with("export ") {
            export = dev.line("").await;
        }
        let session = block(self.readme, "console").replace(self.port, port);
        let mut lines = session.lines();
        let start = lines.next().unwrap().trim_matches(['$', '&']);
        let mut service = shell(project, &format!("{}\n{export}\nexec env {start}", self.activate));
        service
            .env("SPRING_DATASOURCE_URL", jdbc_url(&url))
            .env("DATABASE_URL", url)
            .env("SERVER_PORT", port)
            .env("PORT", port)
            .env("UVICORN_PORT", port);
        let mut service = ChildProcess::start("service", service, project);
        wait_for_listener(&mut service, &address).await;
        while let (Some(curl), Some(expected)) = (lines.next(), lines.next()) {
            let request =
                reqwest::Client::new().post(format!("http://{address}/{}", curl.split_once('/').unwrap().1));
            assert_eq!(
                request.send().await.unwrap().text().await.unwrap(),
                expected,
                "{}",
                service.log_output()
            );
        }
    }
}
