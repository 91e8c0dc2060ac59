#!/usr/bin/env bash
# sqlx 0.9.1 with Debian's PostgreSQL: an application writes a row in a transaction, begins a nested transaction, and
# cancels that future, as a timeout would. sqlx then silently rolls back the outer transaction too: the next statement
# is autocommitted, and `commit` returns Ok. The first half of the work is lost, and the second half is kept.
#
# Observed: the results of the statement after the nested begin and of the commit; which of the rows 1 (written before)
# and 2 (written after) remain
#   Ok, Ok: rows [2]
set -euo pipefail

work=$(mktemp -d)
chmod 755 "$work"
trap '[ ! -f "$work/data/postmaster.pid" ] || "${as[@]}" "$bin/pg_ctl" -D "$work/data" -m immediate stop >/dev/null; rm -rf "$work"' EXIT
bin=$(ls -d /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
"$bin/postgres" --version
as=()
if [ "$(id -u)" = 0 ]; then chown nobody "$work" && as=(setpriv --reuid=nobody --clear-groups); fi
cd "$work"
"${as[@]}" "$bin/initdb" -D "$work/data" -U postgres -A trust >/dev/null
"${as[@]}" "$bin/pg_ctl" -D "$work/data" -o "-k $work -c listen_addresses=" -l "$work/data/log" -w start >/dev/null

mkdir -p program/src
cat >program/Cargo.toml <<'TOML'
[package]
name = "program"
version = "0.0.0"
edition = "2024"

[dependencies]
futures = "0.3"
sqlx = { version = "=0.9.1", default-features = false, features = ["postgres", "runtime-tokio"] }
tokio = { version = "1", features = ["macros", "rt"] }
TOML
cat >program/src/main.rs <<'RUST'
use futures::FutureExt as _;
use sqlx::{Connection as _, Executor as _, PgConnection};

#[tokio::main(flavor = "current_thread")]
async fn main() -> sqlx::Result<()> {
    let url = std::env::args().nth(1).unwrap();
    let mut connection = PgConnection::connect(&url).await?;
    connection.execute("CREATE TABLE t (n INT PRIMARY KEY)").await?;
    let mut outer = connection.begin().await?;
    outer.execute("INSERT INTO t VALUES (1)").await?;
    assert!(outer.begin().now_or_never().is_none());
    let say = |is_ok| if is_ok { "Ok" } else { "error" };
    let behind = say(outer.execute("INSERT INTO t VALUES (2)").await.is_ok());
    let committed = say(outer.commit().await.is_ok());
    let rows: Vec<i32> = sqlx::query_scalar("SELECT n FROM t").fetch_all(&mut connection).await?;
    println!("{behind}, {committed}: rows {rows:?}");
    Ok(())
}
RUST
CARGO_TARGET_DIR=$work/target cargo build --quiet --manifest-path program/Cargo.toml
seen=$(target/debug/program "postgres://postgres@localhost/postgres?host=$work")
echo "$seen"
[ "$seen" = "Ok, Ok: rows [2]" ]
