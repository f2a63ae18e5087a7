#!/usr/bin/env bash
# reader.sh COMMANDS: runs the commands of a document, and fails at the first error.
#
# Needs root and a mount namespace of its own. Functions stand in for the build, apt, systemd and ssh; tests/packages.sh
# tests the real package. The host db1 has the address PRIMARY, and its server the directory PRIMARY_DATA.
set -euo pipefail
. "$(dirname "$0")/../../scripts/common"
cd "$HOME"
trap 'jobs -p | xargs -r kill -INT 2>/dev/null || true; wait' EXIT

mount -t tmpfs -o mode=755 none /run
# Other tests use the same socket files, /tmp/.s.*.
mount --mkdir --rbind /tmp /run/tmp
mount -t tmpfs none /tmp
find /run/tmp -ignore_readdir_race -mindepth 1 -maxdepth 1 ! -name '.s.*' -exec ln -s -t /tmp {} +
for dir in /etc /usr/sbin /var/lib; do
    mkdir -p "/run/upper$dir" "/run/work$dir"
    mount -t overlay -o "lowerdir=$dir,upperdir=/run/upper$dir,workdir=/run/work$dir" none "$dir"
done
printf '%s\n' '127.0.0.1 localhost' "$PRIMARY db1" >/etc/hosts

link_program() { # DIRECTORY
    mkdir -p "$1"
    ln -sf "$PROGRAM" "$1/pgbalancer"
    "$ROOT/scripts/links" "$1"
}

start() { # COMMAND...
    env --default-signal "${RUN[@]}" --pdeathsig KILL "$@" &
    wait_for 30 pgbalancer pg_isready -h localhost -p "${PORT:-9999}"
}

make() {
    command make --dry-run -C "$ROOT" "$1"
    link_program "$HOME/target/release"
}

apt() {
    link_program /usr/sbin
    install -d -m 750 -g postgres /etc/pgbalancer
    install -m 640 -g postgres "$ROOT"/packaging/{pgbalancer,pool_hba}.conf /etc/pgbalancer
    install -d -o postgres /run/pgpool /run/postgresql /var/lib/pgbalancer
}

systemctl() {
    [ "$*" = 'enable --now pgbalancer' ]
    # The service must not depend on the files of the reader.
    rm -rf "$HOME/pgb"
    PORT=$(sed -n 's/^port = //p' /etc/pgbalancer/pgbalancer.conf | tr -d \')
    start $(sed -n 's/^ExecStart=//p' "$ROOT/packaging/pgbalancer.service")
}

ssh() {
    # tests/hosts/recipe.rs runs this one on the hosts of the servers.
    if [[ $* = 'db1 sudo pgbalancer rejoin --install '* ]]; then grep -q pgbalancer_rewind; return; fi
    [ "$*" = 'db1 sudo systemctl stop postgresql' ]
    "${RUN[@]}" "$(pg_bin)/pg_ctl" -D "$PRIMARY_DATA" -m fast stop
}

sudo() {
    case $1 in
    apt | systemctl) "$@" ;;
    *) env PATH=/usr/sbin:/usr/bin "$@" ;;
    esac
}

# A program in the foreground gets a terminal of its own.
pgbalancer() { if [ "${*: -1}" = -n ]; then start pgbalancer "$@"; else "${RUN[@]}" pgbalancer "$@"; fi; }
psql() { command psql -v ON_ERROR_STOP=1 "$@"; }

eval "$1"
