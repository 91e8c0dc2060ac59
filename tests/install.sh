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

# A minimal Rust toolchain lacks both.
install_linters() {
    command -v rustup >/dev/null || return 0
    cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
    cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
}
