# shellcheck shell=bash
# Installs missing prerequisites from Debian or Ubuntu packages, or from conda-forge. Sourced by tests/run, tests/lint and the scripts in .ci.

die() {
    echo "$0: $*" >&2
    exit 1
}

# The values that .ci/set-version and .ci/set-address write.
workspace_field() { sed -n "/^\[workspace.package\]/,/^\[/s/^$1 = \"\(.*\)\"$/\1/p" Cargo.toml; }
go_module() { sed -n 's/^module //p' participant/sdk/go/go.mod; }
maven_group() { sed -n 's|^  <groupId>\(.*\)</groupId>$|\1|p' participant/sdk/java/pom.xml; }

as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

install_packages() {
    command -v apt-get >/dev/null || die "apt-get not found; install the equivalent of these Debian packages: $*"
    [ "$(id -u)" = 0 ] || command -v sudo >/dev/null || die "sudo not found; run as root, or install these packages: $*"
    as_root apt-get update -q
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "$@"
}

# unpack_package NAME DIRECTORY: extracts a package's files, without its dependencies. Unlike an installation, this does
# not need root, and neither enables nor starts a service.
unpack_package() (
    command -v apt-get >/dev/null || die "apt-get not found; install the equivalent of this Debian package: $1"
    download=$(mktemp -d)
    trap 'rm -rf "$download"' EXIT
    mkdir -p "$download/lists/partial" "$2"
    # The system's package lists may be missing or stale, and only root can update them.
    apt=(apt-get -q -o "Dir::State::Lists=$download/lists" -o "Dir::Cache=$download" -o "APT::Sandbox::User=$(id -un)")
    "${apt[@]}" update
    env -C "$download" "${apt[@]}" download "$1"
    dpkg-deb --extract "$download"/*.deb "$2"
)

# unpack_from_debian SUITE DIRECTORY PACKAGE...: replaces the directory with packages of a Debian release, and their dependencies.
unpack_from_debian() (
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    [ -e "$keyring" ] || install_packages debian-archive-keyring
    download=$(mktemp -d)
    trap 'rm -rf "$download"' EXIT
    rm -rf "$2"
    mkdir -p "$download"/{lists,archives}/partial "$2"
    touch "$download/status"
    echo "deb [signed-by=$keyring] http://deb.debian.org/debian $1 main" >"$download/sources.list"
    apt=(apt-get -q -o "Dir::State::Lists=$download/lists" -o "Dir::Cache=$download" -o "APT::Sandbox::User=$(id -un)"
        -o "Dir::State::status=$download/status" -o "Dir::Etc::SourceList=$download/sources.list" -o Dir::Etc::SourceParts=-)
    "${apt[@]}" update
    "${apt[@]}" install --yes --download-only --no-install-recommends "${@:3}"
    for package in "$download"/archives/*.deb; do dpkg-deb --extract "$package" "$2"; done
)

# install_from_conda_forge DIRECTORY PACKAGE...
install_from_conda_forge() {
    local prefix=$1
    shift
    [ ! -e "$prefix/installed" ] || return 0
    command -v micromamba >/dev/null || die "micromamba not found; it is needed to install $* from conda-forge"
    rm -rf "$prefix"
    micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$@" || die "cannot install $* from conda-forge"
    touch "$prefix/installed"
}

# prepend_from_conda_forge NAME PACKAGE...: installs programs in the directory `servers/NAME`, and puts them first in PATH.
prepend_from_conda_forge() {
    local prefix
    prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/$1")
    install_from_conda_forge "$prefix" "${@:2}"
    PATH=$prefix/bin:$PATH
}

install_compiler() {
    command -v cargo >/dev/null || die "cargo not found; install Rust 1.100 or later"
    # Compiles and links a program, because Debian's gcc package does not include the C library's headers.
    echo 'int main(void) { return 0; }' | cc -x c -include stdio.h -o /dev/null - 2>/dev/null || install_packages gcc libc6-dev
}

# For librdkafka, which the feature `kafka` builds, and for libFuzzer.
install_cxx_tools() {
    { command -v make && command -v g++; } >/dev/null || install_packages make g++
}

install_openssl() { pkg-config --exists openssl || install_packages libssl-dev pkg-config; }

install_servers() {
    if ! compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null; then
        install_packages postgresql-common
        # Prevents the next package from starting a service.
        local config=/etc/postgresql-common/createcluster.d/synod.conf
        as_root mkdir -p "${config%/*}"
        as_root tee "$config" <<<'create_main_cluster = false' >/dev/null
        install_packages postgresql
        as_root rm "$config"
    fi
    # For the test of the servers' watchdog without /proc.
    command -v ps >/dev/null || install_packages procps
    # Injects clock skew into replicas.
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || install_packages libfaketime
    # Creates certificates independently of `synod cert`.
    command -v openssl >/dev/null || install_packages openssl
}

# The members of `./tests/run --integration`. Each function puts its server in PATH, or fails.

# The packages without "-core" would add a service.
install_mariadb() { [ -x /usr/sbin/mariadbd ] || install_packages mariadb-server-core mariadb-client-core; }

# Debian 13 has MariaDB 11.8, and conda-forge has no server. Its packages are unpacked with all their libraries, and run
# through their own loader, so the system's release does not matter.
install_newer-mariadb() {
    local program
    newer_mariadb=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/mariadb-11.8")
    [ -e "$newer_mariadb/installed" ] || unpack_from_debian trixie "$newer_mariadb" mariadb-server-core mariadb-client-core
    # The installer calls the server by its path, so a script takes the program's place.
    for program in "$newer_mariadb"/usr/{sbin/mariadbd,bin/mariadb}; do
        [ -e "$program.real" ] || mv "$program" "$program.real"
        install -m 755 /dev/stdin "$program" <<'EOF'
#!/bin/sh
libraries=$(echo "${0%/*}"/../lib/*-linux-gnu)
exec "$libraries"/ld-linux-*.so.? --library-path "$libraries" "$0.real" "$@"
EOF
    done
    "$newer_mariadb/usr/sbin/mariadbd" --version | grep -F ' 11.8.' || die "cannot run MariaDB 11.8 in $newer_mariadb"
    touch "$newer_mariadb/installed"
}

install_browser() {
    { command -v chromium && command -v chromedriver; } >/dev/null || install_packages chromium chromium-driver fonts-inter
    chromedriver --version || die "cannot run chromedriver; install it and chromium, and put both in PATH"
}

# Puts everything in `compose_servers`. Debian's podman package would add system services.
install_compose() {
    compose_servers=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/compose")
    install_from_conda_forge "$compose_servers/podman" podman=5.8 runc=1.4 docker-compose=5.5.1
    install_from_conda_forge "$compose_servers/postgresql" postgresql=18.6
    create_python_environment "$compose_servers/venv"
    command -v curl >/dev/null || install_packages curl
    # For the containers' network, its published ports and its host names.
    command -v ip >/dev/null || install_packages iproute2
    [ -x /usr/sbin/iptables ] || install_packages iptables
    [ -d "$compose_servers/aardvark-dns/usr" ] || unpack_package aardvark-dns "$compose_servers/aardvark-dns"
    # The base image. All these packages are also in `debian:trixie-slim`.
    if [ ! -e "$compose_servers/debian/installed" ]; then
        unpack_from_debian trixie "$compose_servers/debian" base-files coreutils dash libgcc-s1 libssl3t64 zlib1g
        touch "$compose_servers/debian/installed"
    fi
}

# Only for `systemd-analyze`. Installing the package starts nothing.
install_deploy() {
    command -v systemd-analyze >/dev/null || install_packages systemd
    install_nginx
}

# Kafka is not packaged for Debian or conda-forge. Its jars come from Maven Central, and KAFKA_LIBS names their directory.
install_kafka() {
    local version=4.4.0 directory
    directory=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/kafka-$version")
    export KAFKA_LIBS=$directory/libs
    install_cxx_tools
    install_openssl
    install_java
    install_python
    export CLOUDEVENTS_SDK=$directory/cloudevents-2.2.0
    if [ ! -d "$CLOUDEVENTS_SDK" ]; then
        python3 -m pip --version >/dev/null 2>&1 || install_packages python3-pip
        python3 -m pip install --quiet --upgrade --target "$CLOUDEVENTS_SDK.partial" cloudevents==2.2.0 || die "cannot install the CloudEvents SDK from PyPI"
        mv "$CLOUDEVENTS_SDK.partial" "$CLOUDEVENTS_SDK"
    fi
    if [ ! -d "$KAFKA_LIBS" ]; then
        mkdir -p "$directory"
        cat >"$directory/pom.xml" <<EOF
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>synod</groupId><artifactId>kafka</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>$version</version></dependency>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka-tools</artifactId><version>$version</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
EOF
        # The directory is renamed last, so that an interrupted download is repeated.
        mvn --batch-mode --quiet --file "$directory/pom.xml" dependency:copy-dependencies -DoutputDirectory=partial ||
            die "cannot download Kafka $version from Maven Central"
        mv "$directory/partial" "$KAFKA_LIBS"
    fi
    java -cp "$KAFKA_LIBS/*" kafka.Kafka --version 2>/dev/null || die "cannot run Kafka $version"
}

# Zig compiles the dependencies' C code for macOS.
install_macos() {
    export MACOS_TOOLCHAIN
    MACOS_TOOLCHAIN=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/zig-0.15.2")
    install_from_conda_forge "$MACOS_TOOLCHAIN" zig=0.15.2
    install_linters
    install_rust_target aarch64-apple-darwin
}

install_sdk-harness() { :; }

install_tutorial() { :; }

# Debian packages only MariaDB. These put no server in PATH, but record its directory here, by the member's name.
declare -A mysql_directories=()

install_mysql-8() { install_mysql_version mysql-8 8.4.2; }

install_mysql-9() { install_mysql_version mysql-9 9.6.0; }

# install_mysql_version MEMBER VERSION
install_mysql_version() {
    local prefix
    prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/mysql-$2")
    install_from_conda_forge "$prefix" "mysql-server=$2" "mysql-client=$2"
    "$prefix/bin/mysqld" --version || die "cannot run mysqld in $prefix; delete the directory to install it again"
    mysql_directories[$1]=$prefix/bin
}

# Puts the oldest version at the end of PATH, where it hides nothing.
append_mysql_to_path() {
    install_mysql-8
    PATH=$PATH:${mysql_directories[mysql-8]}
}

install_libraries() { append_mysql_to_path; }

install_nginx() {
    local unpacked
    unpacked=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/nginx")
    PATH=$PATH:/usr/sbin:$unpacked/usr/sbin
    # The base system and PostgreSQL depend on all the libraries that it needs.
    command -v nginx >/dev/null || unpack_package nginx "$unpacked"
    nginx -v || die "cannot run nginx; install it, and put it in PATH"
}

# The test is its own OTLP receiver, and needs only the database servers.
install_opentelemetry() { :; }

install_pgbouncer() {
    local unpacked
    unpacked=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/pgbouncer")
    PATH=$PATH:/usr/sbin:$unpacked/usr/sbin
    command -v pgbouncer >/dev/null || unpack_package pgbouncer "$unpacked"
    # The names of the libraries' own packages differ between releases.
    pgbouncer --version >/dev/null 2>&1 || install_packages libevent-dev libc-ares-dev
    pgbouncer --version || die "cannot run pgbouncer; install it, and put it in PATH"
}

install_prometheus() {
    local unpacked
    unpacked=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/prometheus")
    PATH=$PATH:$unpacked/usr/bin
    command -v prometheus >/dev/null || unpack_package prometheus "$unpacked"
    # Newer releases package it separately.
    command -v promtool >/dev/null || unpack_package promtool "$unpacked"
    { prometheus --version && promtool --version; } || die "cannot run prometheus and promtool; install them, and put them in PATH"
}

# Debian and Ubuntu do not all package RabbitMQ 4.
install_rabbitmq() {
    local version=4.2.5 prefix
    prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/rabbitmq-$version")
    install_from_conda_forge "$prefix" "rabbitmq-server=$version"
    PATH=$prefix/lib/rabbitmq/sbin:$prefix/lib/erlang/bin:$PATH:$prefix/bin
    command -v rabbitmq-server >/dev/null || die "no rabbitmq-server in $prefix; delete the directory to install it again"
}

# The SDKs' languages. Each function keeps the system's version if it is new enough.

# is_at_least VERSION COMMAND...: whether the first version number that the command prints is this one or a later one.
is_at_least() {
    [[ $("${@:2}" 2>/dev/null) =~ [0-9]+(\.[0-9]+)* ]] && printf '%s\n' "$1" "${BASH_REMATCH[0]}" | sort --version-sort --check=quiet
}

# Debian packages `ensurepip` separately, and virtual environments need it.
install_python() {
    { is_at_least 3.15 python3 --version && python3 -c 'import ensurepip' 2>/dev/null; } ||
        prepend_from_conda_forge python-3.15 python=3.15
}

install_node() { { is_at_least 26 node --version && command -v npm >/dev/null; } || prepend_from_conda_forge nodejs-26 nodejs=26; }

install_java() {
    # Maven prefers JAVA_HOME to PATH.
    if ! is_at_least 25 javac --version || ! is_at_least 25 "${JAVA_HOME:+$JAVA_HOME/bin/}javac" --version; then
        local prefix
        prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/openjdk-25")
        install_from_conda_forge "$prefix" openjdk=25
        export JAVA_HOME=$prefix/lib/jvm
        PATH=$JAVA_HOME/bin:$PATH
    fi
    # Maven runs briefly, so the optimizing compiler would only take CPU time.
    export MAVEN_OPTS='-XX:TieredStopAtLevel=1 -XX:+UseSerialGC'
    is_at_least 3.10 mvn --batch-mode --version || install_maven
    # All dependencies are in Maven Central. Maven would also contact each repository that their POMs name.
    export MAVEN_ARGS=--ignore-transitive-repositories
}

# conda-forge has only Maven 3.9, which downloads its successor from Maven Central.
install_maven() {
    local version=3.10.3 prefix
    prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/maven-$version")
    install_from_conda_forge "$prefix" maven=3.9
    if [ ! -e "$prefix/unpacked" ]; then
        env -C "$prefix" bin/mvn --batch-mode --quiet dependency:3.11.0:copy -DoutputDirectory=. \
            "-Dartifact=org.apache.maven:apache-maven:$version:tar.gz:bin" || die "cannot download Maven $version from Maven Central"
        tar -xzf "$prefix/apache-maven-$version-bin.tar.gz" -C "$prefix" && touch "$prefix/unpacked"
    fi
    PATH=$prefix/apache-maven-$version/bin:$PATH
}

# conda-forge has only Go 1.26, which downloads its successor from the module proxy. The race detector needs cgo.
install_go() {
    if ! is_at_least 1.27 env GOTOOLCHAIN=local go version; then
        local prefix root
        prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/go-1.26")
        install_from_conda_forge "$prefix" go-nocgo=1.26
        unset GOROOT
        root=$(GOTOOLCHAIN=go1.27.5 "$prefix/bin/go" env GOROOT) || die "cannot download Go 1.27"
        PATH=$root/bin:$PATH
    fi
    export CGO_ENABLED=1
}

# create_python_environment DIRECTORY: creates a virtual environment with the Python SDK's locked test packages.
create_python_environment() {
    local requirements=participant/sdk/python/tests/requirements.txt contents
    install_python
    contents=$(python3 -c 'import sys; print(sys.base_prefix, sys.version)' && cat "$requirements")
    if [ "$contents" != "$(cat "$1/installed" 2>/dev/null)" ]; then
        python3 -m venv --clear "$1"
        "$1/bin/pip" install --quiet --no-deps --requirement "$requirements"
        echo "$contents" >"$1/installed"
    fi
    [ "${SYNOD_TEST_NEWEST_LIBRARIES:-}" = 1 ] || return 0
    # The next ordinary run then restores the pinned versions.
    rm "$1/installed"
    "$1/bin/pip" install --quiet --upgrade djangorestframework Flask-SQLAlchemy sqlmodel
    # In the same command, a package's upper bound would hold these back. SQLModel excludes SQLAlchemy's next minor version.
    "$1/bin/pip" install --quiet --upgrade Django 'psycopg[binary,pool]' SQLAlchemy
    "$1/bin/pip" list --format freeze | grep -iE '^(django|flask-sqlalchemy|psycopg|sqlalchemy)=='
}

# Builds the SDK's wheel, and installs it in SDK_PYTHON/venv.
install_sdk-python() {
    export SDK_PYTHON
    SDK_PYTHON=$(realpath -m "${CARGO_TARGET_DIR:-target}/sdk/python")
    append_mysql_to_path
    create_python_environment "$SDK_PYTHON/venv"
    rm -f "$SDK_PYTHON"/*.whl
    "$SDK_PYTHON/venv/bin/pip" wheel --quiet --no-build-isolation --wheel-dir "$SDK_PYTHON" participant/sdk/python
    "$SDK_PYTHON/venv/bin/pip" install --quiet --force-reinstall "$SDK_PYTHON"/*.whl
}

# Adds mysqlclient, and puts the oldest supported Django in SDK_PYTHON/oldest-django, which tests name in PYTHONPATH.
install_extras_of_sdk-python() {
    local pip=("$SDK_PYTHON/venv/bin/pip" install --quiet --no-deps)
    # mysqlclient has no wheels for Linux, so the SDK's own tests do not require it.
    pkg-config --exists libmariadb || pkg-config --exists mysqlclient || install_packages libmariadb-dev pkg-config
    "${pip[@]}" mysqlclient==2.3.2
    rm -rf "$SDK_PYTHON/oldest-django"
    "${pip[@]}" --target "$SDK_PYTHON/oldest-django" Django==5.2.20
}

install_sdk-typescript() {
    export SDK_TYPESCRIPT
    SDK_TYPESCRIPT=$(realpath -m "${CARGO_TARGET_DIR:-target}/sdk/typescript")
    append_mysql_to_path
    build_typescript_projects "$SDK_TYPESCRIPT"
}

# build_typescript_projects DIRECTORY: builds the SDK's tarball in DIRECTORY/sdk, and installs it in DIRECTORY/adapter. Both use the
# packages that the SDK has locked for its tests. Puts Node.js in PATH.
build_typescript_projects() {
    install_node
    copy_node_project participant/sdk/typescript "$1/sdk"
    cmp -s "$1/sdk"/{package-lock.json,node_modules/.installed} || (
        cd "$1/sdk" && npm ci --silent --ignore-scripts && cp package-lock.json node_modules/.installed)
    ln -sfn sdk/node_modules "$1/node_modules"
    rm -rf "$1/adapter"
    copy_node_project tests/sdk/typescript "$1/adapter"
    env -C "$1/sdk" npm pack --silent
    mkdir -p "$1/adapter/node_modules/synod-sdk"
    tar -xzf "$1"/sdk/*.tgz --strip-components 1 -C "$1/adapter/node_modules/synod-sdk"
    env -C "$1/adapter" npm run --silent generate
}

# One test uses both SDKs.
install_extras_of_sdk-typescript() { [ -n "${SDK_PYTHON:-}" ] || install_sdk-python; }

# copy_node_project SOURCE DIRECTORY: replaces the directory's files with the project's, but keeps its installed packages.
copy_node_project() {
    mkdir -p "$2"
    find "$2" -name node_modules -prune -o ! -type d -exec rm {} +
    # Prisma refuses to generate its client into a directory that has only empty subdirectories.
    find "$2" -mindepth 1 -type d -empty -delete
    tar -cC "$1" --dereference --exclude={node_modules,dist,generated,.next,'*.tgz'} . | tar -xC "$2"
}

# Installs the SDK's jars in the local Maven repository, and builds the adapters in SDK_JAVA/boot4. Adds MySQL to PATH.
install_sdk-java() {
    export SDK_JAVA
    SDK_JAVA=$(realpath -m "${CARGO_TARGET_DIR:-target}/sdk/java")
    append_mysql_to_path
    install_java
    rm -rf "$SDK_JAVA" && mkdir -p "$SDK_JAVA"
    cp -r participant/sdk/java "$SDK_JAVA/sdk"
    rm -rf "$SDK_JAVA"/sdk/*/target
    mvn --batch-mode --quiet --file "$SDK_JAVA/sdk" -DskipTests install
    build_java_adapters boot4
}

install_extras_of_sdk-java() { build_java_adapters boot3; }

# build_java_adapters PROFILE: builds them in SDK_JAVA/PROFILE.
build_java_adapters() {
    cp -r tests/sdk/java "$SDK_JAVA/$1"
    mvn --batch-mode --quiet --file "$SDK_JAVA/$1" --activate-profiles "$1" compile dependency:copy-dependencies -DincludeScope=runtime
}

# Builds the adapter, with the race detector, in SDK_GO. Adds MySQL to PATH.
install_sdk-go() {
    export SDK_GO
    SDK_GO=$(realpath -m "${CARGO_TARGET_DIR:-target}/sdk/go")
    append_mysql_to_path
    install_go
    go -C tests/sdk/go generate ./ent/schema
    go -C tests/sdk/go build -race -o "$SDK_GO/" ./adapter
}

# Builds a second adapter with the oldest supported versions of GORM, gin, echo and the drivers.
install_extras_of_sdk-go() {
    local modfile=-modfile=$SDK_GO/oldest.mod
    cp tests/sdk/go/go.mod "$SDK_GO/oldest.mod"
    cp tests/sdk/go/go.sum "$SDK_GO/oldest.sum"
    go -C tests/sdk/go get "$modfile" gorm.io/{gorm@v1.24.2,driver/mysql@v1.4.4,driver/postgres@v1.4.6} \
        github.com/{gin-gonic/gin@v1.8.1,labstack/echo/v4@v4.10.2,jackc/pgx/v5@v5.7.2,go-sql-driver/mysql@v1.8.1}
    go -C tests/sdk/go build "$modfile" -mod=mod -o "$SDK_GO/oldest-adapter" ./adapter
}

install_production() {
    install_sdk-python
    install_sdk-go
}

# The shop's own script builds its services. The test names the `synod` binary.
install_mixed-shop() {
    install_java
    install_go
    install_node
    install_python
    SYNOD_BINARY=unused examples/shop/mixed/run build
}

install_release() {
    install_java
    install_go
    install_node
    install_python
    install_mdbook
}

# install_musl TARGET: for the static binary. OpenSSL's build needs Perl with its standard modules.
install_musl() {
    install_cxx_tools
    { command -v musl-gcc && perl -MFindBin -e ''; } >/dev/null 2>&1 || install_packages musl-tools perl
    install_rust_target "$1"
}

install_rust_target() { [ -d "$(rustc --print target-libdir --target "$1")" ] || rustup target add "$1"; }

# Builds the documentation site.
install_mdbook() { prepend_from_conda_forge mdbook-0.5.2 mdbook=0.5.2 mdbook-mermaid=0.17.0; }

install_lychee() { prepend_from_conda_forge lychee-0.23.0 lychee=0.23.0; }

install_script_linters() { prepend_from_conda_forge actionlint-1.7.12 actionlint=1.7.12 shellcheck=0.11.0; }

install_cargo_deny() { prepend_from_conda_forge cargo-deny-0.19.0 cargo-deny=0.19.0; }

# A minimal Rust toolchain lacks both.
install_linters() {
    command -v rustup >/dev/null || return 0
    cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
    cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
}
