# shellcheck shell=bash
# Installs missing prerequisites from Debian or Ubuntu packages. Sourced by tests/run and tests/lint.

die() {
    echo "$0: $*" >&2
    exit 1
}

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

install_compiler() {
    command -v cargo >/dev/null || die "cargo not found; install Rust 1.95 or later"
    # Compiles and links a program, because Debian's gcc package does not include the C library's headers.
    echo 'int main(void) { return 0; }' | cc -x c -include stdio.h -o /dev/null - 2>/dev/null || install_packages gcc libc6-dev
}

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
    # The packages without "-core" would add a service.
    [ -x /usr/sbin/mariadbd ] || install_packages mariadb-server-core mariadb-client-core
    # Injects clock skew into replicas.
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || install_packages libfaketime
}

# The members of `./tests/run --integration`. Each function puts its server in PATH, or fails.

install_nginx() {
    local unpacked
    unpacked=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers/nginx")
    PATH=$PATH:/usr/sbin:$unpacked/usr/sbin
    # The base system and PostgreSQL depend on all the libraries that it needs.
    command -v nginx >/dev/null || unpack_package nginx "$unpacked"
    nginx -v || die "cannot run nginx; install it, and put it in PATH"
}

# A minimal Rust toolchain lacks both.
install_linters() {
    command -v rustup >/dev/null || return 0
    cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
    cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
}
