//! Plants a password in each kind of database URL, and searches all output for it. The brokers' credentials are
//! tested in `tests/integration`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::process::{ReservedPort, command, run};

use crate::database_cli::sql;

const PASSWORD: &str = "hunter2";
const WARNING: &str = "other local users can see the password";

#[tokio::test]
async fn password_is_never_printed() {
    let postgres = PrivateServer::postgres().unwrap();
    let postgres_role = format!(
        "CREATE ROLE shop SUPERUSER LOGIN PASSWORD '{PASSWORD}';
         COPY (VALUES ('host all postgres all trust'), ('host all shop all password')) TO PROGRAM 'cat > pg_hba.conf'"
    );
    sql(postgres.url(), &postgres_role).await;
    postgres.stop().unwrap();
    postgres.start().unwrap();
    check_urls("postgres", &postgres).await;

    // A URL in the wrong place.
    let directory = tempfile::tempdir().unwrap();
    let closed_port = ReservedPort::take();
    let url = format!("postgres://shop:{PASSWORD}@{}/shop", closed_port.address());
    let ambiguous = format!("{}?sslpassword={PASSWORD}", postgres.url());
    for (binary, arguments, code) in [
        ("synod", &["database", &url][..], 2),
        ("synod", &["database", "in-doubt", "orders", &url], 2),
        ("synod", &["database", "in-doubt", &format!("@{url}")], 2),
        ("synod", &["database", "recover", "--endpoints", &url], 2),
        ("synod", &["outbox", "status", &format!("--service={url}")], 2),
        ("synod", &["start", "--config", &url], 3),
        ("shop", &[&url], 2),
        ("order_inventory", &[&url], 2),
        (
            "order_inventory",
            &["--orders-db", &url, "--inventory-db", &url],
            2,
        ),
        (
            "order_inventory",
            &["--orders-db", &ambiguous, "--inventory-db", &url],
            2,
        ),
    ] {
        output_of(binary, arguments, &[], code).await;
    }

    let pgpass = directory.path().join("pgpass");
    fs::write(&pgpass, format!("{PASSWORD}\n")).unwrap();
    fs::set_permissions(&pgpass, fs::Permissions::from_mode(0o600)).unwrap();
    let url = format!("postgres://shop@{}/shop", closed_port.address());
    let variables = [("PGPASSFILE", pgpass.to_str().unwrap())];
    output_of("synod", &["database", "in-doubt", &url], &variables, 1).await;
}

#[tokio::test]
async fn mysql_password_is_never_printed() {
    let mysql = crate::start_mysql().unwrap();
    let mysql_role = format!("CREATE USER shop IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON *.* TO shop");
    sql(mysql.url(), &mysql_role).await;
    check_urls("mysql", &mysql).await;
}

/// Tries valid and invalid URLs of a server that has the user `shop`.
async fn check_urls(scheme: &str, server: &PrivateServer) {
    let directory = tempfile::tempdir().unwrap();
    let closed_port = ReservedPort::take();
    server.create_database("shop").unwrap();
    let (_, host) = server.url().split_once('@').unwrap();
    let url = format!("{scheme}://shop:{PASSWORD}@{host}/shop");
    let urls = [
        (url.clone(), 0),
        (url.replace(PASSWORD, &format!("{PASSWORD}-wrong")), 1),
        (url.replace(host, &closed_port.address()), 1),
        (url.replace(host, "host:port"), 1),
        (format!("{url}-missing"), 1),
        (format!("{url}?ssl-mode=unknown"), 1),
        (format!("{scheme}://{host}/missing?password={PASSWORD}"), 1),
        (format!("{url}?sslpassword={PASSWORD}"), 2),
        (format!("{url};password={PASSWORD}"), 2),
        (format!("{scheme}://{host}/{PASSWORD}@host/shop"), 2),
        (format!("{scheme}://shop:1?{PASSWORD}@{host}/shop"), 2),
        (url.replace(scheme, "oracle"), 2),
        (format!("host=db password={PASSWORD}"), 2),
    ];
    for (url, code) in urls {
        let opened = match scheme {
            "postgres" => format!("{:?}", PostgresDatabase::open(&url).await),
            _ => format!("{:?}", MySqlDatabase::open(&url).await),
        };
        assert_eq!(opened.starts_with("Ok"), code == 0, "{url}: {opened}");
        assert!(!opened.contains(PASSWORD), "{opened}");
        let output = output_of("synod", &["database", "in-doubt", &url], &[], code).await;
        assert!(output.contains(WARNING), "{url}: {output}");
    }

    let file = directory.path().join(scheme);
    fs::write(&file, format!("{url}\n")).unwrap();
    let from_file = format!("@{}", file.display());
    for (arguments, variable) in [
        (&["database", "in-doubt"][..], &*url),
        (&["database", "in-doubt", "--help"], &url),
        (&["database", "schema"], &url),
        (&["database", "in-doubt", &from_file], ""),
        (&["outbox", "status", "--database", &from_file], ""),
        (&["outbox", "status"], &from_file),
    ] {
        let output = output_of("synod", arguments, &[("SYNOD_DATABASE_URL", variable)], 0).await;
        assert!(!output.contains(WARNING), "{arguments:?}: {output}");
    }
}

/// Runs a binary with all logging enabled, and checks its exit code and that it does not print the password.
/// Returns stdout followed by stderr.
async fn output_of(binary: &str, arguments: &[&str], variables: &[(&str, &str)], code: i32) -> String {
    let mut process = command(binary);
    process.args(arguments).env("SYNOD_LOG", "trace");
    process.envs(variables.iter().copied());
    let output = run(process).await;
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        output.status.code() == Some(code) && !text.contains(PASSWORD),
        "{binary} {arguments:?}: {}: {text}",
        output.status
    );
    text
}
