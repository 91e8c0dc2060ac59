use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use super::{LAUNCH_SCRIPT, PrivateServer, ServerEnvironment, free_address_on, versioned_directories};

/// Returns the processes whose working directory is under `directory`.
fn processes_in(directory: &Path) -> Vec<PathBuf> {
    let processes = fs::read_dir("/proc")
        .expect("Linux")
        .flatten()
        .map(|process| process.path());
    processes
        .filter(|process| fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd.starts_with(directory)))
        .collect()
}

/// The watchdog shell exits shortly after the server.
#[tokio::main(flavor = "current_thread")]
async fn wait_for_exits(directory: &Path) {
    synod_rigs::eventually("the processes exit", async || processes_in(directory).is_empty()).await;
}

fn assert_commits_survive_crash(server: &PrivateServer, name: &str) {
    let url = server.create_database("shop").expect("made");
    assert_eq!(url, format!("{}/shop", server.url()));
    let sql = |sql: &str| server.sql(sql, Some("shop"));
    sql("CREATE TABLE items (name VARCHAR(20), count INT)").expect("made");
    sql("INSERT INTO items VALUES ('bolt', 3)").expect("inserted");

    server.kill().expect("killed");
    wait_for_exits(server.environment.directory.path());
    sql("SELECT count FROM items").expect_err("the server is down");
    server.start().expect("starts");
    assert_eq!(
        sql("SELECT count FROM items").expect("the row survives").trim(),
        "3"
    );

    server.stop().expect("stopped");
    let rejection = server
        .start_with(&[("no_such_setting", "1")])
        .expect_err("rejected")
        .to_string();
    assert!(
        rejection.contains(name) && rejection.contains("no_such_setting"),
        "{rejection}"
    );
    server.start_with(&[("max_connections", "77")]).expect("starts");
    let maximum = if name == "postgres" {
        "SHOW max_connections"
    } else {
        "SELECT @@max_connections"
    };
    assert_eq!(sql(maximum).expect("the setting is readable").trim(), "77");
}

fn assert_drop_cleans_up(server: PrivateServer) {
    let directory = server.environment.directory.path().to_owned();
    assert!(!processes_in(&directory).is_empty(), "the server is running");
    drop(server);
    wait_for_exits(&directory);
    assert!(!directory.exists());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_restarts_and_cleans_up() {
    let server = PrivateServer::postgres().expect("starts");
    assert_commits_survive_crash(&server, "postgres");
    assert_drop_cleans_up(server);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_servers_have_different_system_identifiers() {
    let [first, second] = [(); 2].map(|()| {
        let server = PrivateServer::postgres().expect("starts");
        let select = "SELECT system_identifier FROM pg_control_system()";
        server.sql(select, None).expect("readable")
    });
    assert_ne!(first, second);
}

#[test]
fn link_in_the_directory_of_a_server_is_replaced_and_not_followed() {
    let environment = ServerEnvironment::new(None).expect("a directory");
    let other = environment.write_file("other", "unchanged").expect("written");
    symlink(&other, other.with_file_name("log")).expect("linked");
    environment.write_file("log", "output").expect("written");
    assert_eq!(fs::read_to_string(other).expect("readable"), "unchanged");
}

/// macOS has no `/proc`. Unlike PostgreSQL's, this server's children do not exit when it does.
#[test]
fn watchdog_kills_the_children_of_a_server_with_and_without_proc() {
    for proc in ["/proc", "/nonexistent"] {
        let environment = ServerEnvironment::new(None).expect("a directory");
        let directory = environment.directory.path();
        let script = LAUNCH_SCRIPT.replace("/proc", proc);
        let mut command = environment.command("sh");
        command.args(["-c", &script, "sh"]).arg(directory);
        command.args(["sh", "-c", "sleep 60 & sleep 60 & echo; wait"]);
        command.process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut server = command.spawn().expect("starts");
        let output = server.stdout.as_mut().expect("piped");
        output.read_exact(&mut [0]).expect("the children are running");

        let input = server.stdin.as_mut().expect("piped");
        input.write_all(b"KILL\n").expect("written");
        server.wait().expect("exits");
        wait_for_exits(directory);
    }
}

#[test]
fn homebrew_versions_of_postgres_are_found_newest_first() {
    let parent = tempfile::tempdir().expect("a directory");
    for name in ["postgresql@9", "openssl@3", "postgresql@18", "postgresql@14"] {
        fs::create_dir(parent.path().join(name)).expect("created");
    }
    let expected = [18, 14, 9].map(|version| parent.path().join(format!("postgresql@{version}/bin")));
    assert_eq!(versioned_directories(parent.path(), "postgresql@"), expected);
}

/// The address is reserved for documentation, so no machine has it.
#[test]
fn server_uses_localhost_where_its_own_address_is_not_local() {
    let address = free_address_on(Ipv4Addr::new(192, 0, 2, 1)).expect("a free port");
    assert_eq!(address.ip(), Ipv4Addr::LOCALHOST);
}

#[test]
#[ignore = "needs MariaDB"]
fn mariadb_restarts_and_cleans_up() {
    let server = PrivateServer::mariadb().expect("starts");
    assert_commits_survive_crash(&server, "mariadbd");
    assert_drop_cleans_up(server);
}

#[test]
#[ignore = "run by `servers_are_killed_when_process_exits`"]
fn exiting_process() {
    let servers = [
        PrivateServer::postgres().expect("starts"),
        PrivateServer::mariadb().expect("starts"),
    ];
    for server in &servers {
        println!("directory: {}", server.environment.directory.path().display());
    }
    std::process::exit(0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn servers_are_killed_when_process_exits() {
    let output = Command::new(env::current_exe().expect("path of the test binary"))
        .args(["--exact", "tests::exiting_process", "--ignored", "--nocapture"])
        .output()
        .expect("runs");
    let text = String::from_utf8_lossy(&output.stdout);
    let directories: Vec<_> = text
        .lines()
        .filter_map(|line| line.split_once("directory: "))
        .collect();
    assert_eq!(directories.len(), 2, "{output:?}");
    for (_, directory) in directories {
        let directory = Path::new(directory);
        let is_gone = async || !directory.exists() && processes_in(directory).is_empty();
        synod_rigs::eventually("the server and its directory are gone", is_gone).await;
    }
}
