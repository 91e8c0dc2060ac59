#!/usr/bin/env bash
# HikariCP 7.1.0 with MySQL Connector/J 26.10.0: after Connection.abort and close, the pool lends the dead connection again, and
# the next borrower's first statement fails. So JDBC's own way to destroy a connection, for example one with an open XA
# transaction, is not enough. With MariaDB Connector/J 3.5.11, the same program gets a new connection.
#
# Observed, with a pool of one against MariaDB 10.11.19:
#   mariadb: closed=false, ok
#   mysql: closed=true, SQLNonTransientConnectionException
set -euo pipefail

work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
for artifact in com.zaxxer:HikariCP:7.1.0 org.slf4j:slf4j-api:2.0.20 org.mariadb.jdbc:mariadb-java-client:3.5.11 \
    com.mysql:mysql-connector-j:26.10.0; do
    mvn --batch-mode --quiet dependency:copy -Dartifact=$artifact -DoutputDirectory=lib >/dev/null
done
# Unpacks the Debian 12 packages without installing them.
apt-get download -q {mariadb-server-core,mariadb-client-core,libmariadb3}=1:10.11.19-0+deb12u1 >/dev/null 2>&1
for package in *.deb; do dpkg-deb -x "$package" root; done
bin=$work/root/usr as=() port=$((20000 + RANDOM % 10000))
if [ "$(id -u)" = 0 ]; then chown -R nobody "$work" && as=(setpriv --reuid=nobody --clear-groups); fi
"${as[@]}" "$bin/bin/mariadb-install-db" --no-defaults --basedir="$bin" --datadir="$work/data" --skip-test-db \
    --auth-root-authentication-method=normal >/dev/null 2>&1
"${as[@]}" "$bin/sbin/mariadbd" --no-defaults --lc-messages-dir="$bin/share/mysql" --datadir="$work/data" \
    --socket="$work/socket" --bind-address=127.0.0.1 --port=$port >log 2>&1 &
server=$!
for _ in $(seq 100); do [ -S socket ] && break || sleep 0.2; done

cat >Abort.java <<'JAVA'
import com.zaxxer.hikari.HikariDataSource;
import java.sql.*;

public class Abort {
    public static void main(String[] arguments) throws Exception {
        for (String driver : new String[] {"mariadb", "mysql"}) {
            try (var pool = new HikariDataSource()) {
                pool.setJdbcUrl("jdbc:" + driver + "://127.0.0.1:" + arguments[0] + "/mysql?user=root");
                pool.setMaximumPoolSize(1);
                try (Connection first = pool.getConnection()) {
                    first.abort(Runnable::run);
                } catch (SQLException ofClose) {
                    // The connection is gone either way.
                }
                try (Connection next = pool.getConnection()) {
                    System.out.print(driver + ": closed=" + next.unwrap(Connection.class).isClosed() + ", ");
                    next.createStatement().execute("SELECT 1");
                    System.out.println("ok");
                } catch (SQLException error) {
                    System.out.println(error.getClass().getSimpleName());
                }
            }
        }
    }
}
JAVA
seen=$(java -cp 'lib/*' Abort.java $port 2>/dev/null)
echo "$seen"
[ "$seen" = "mariadb: closed=false, ok
mysql: closed=true, SQLNonTransientConnectionException" ]
