#!/usr/bin/env bash
# Installs, uses, upgrades and removes the packages on a system with systemd: make packages-check
#
# A small Debian system boots in a container. It uses the network of this machine, so pgbalancer reaches temporary
# PostgreSQL servers here, and all ports are free ones. The RPM package is tested on the same system, without its
# dependencies. PROGRAM selects the program to package; the default is the debug build.
# With --rejoin (make test-long), it tests the drop-in of doc/rejoin.md instead, with PostgreSQL in the container.
# The commands of doc/install.md follow (packages_setup). --setup runs only these, and --minimal (make test-long) runs them on
# a system that has never had a package of PostgreSQL.
# --reboots (make test-long) only reboots a host that has pgbalancer and its servers (packages_reboots).
# --upgrade-from COMMIT or PACKAGE (make test-long) only upgrades from an earlier version under load, and goes back (packages_upgrade).
set -euo pipefail
. "$(dirname "$0")/packages_common"
. "$ROOT/tests/packages_setup"
. "$ROOT/tests/packages_reboots"
. "$ROOT/tests/packages_upgrade"

"$ROOT/scripts/need" packages packages-check sbom
SYSTEM=$WORK/system
CONF=$SYSTEM/etc/pgbalancer/pgbalancer.conf
ON_HOST=()

clean_up() {
    [ -z "${CONTAINER:-}" ] || kill -9 "$CONTAINER" 2>/dev/null || true
    [ ! -d "$WORK/servers" ] || "$ROOT/scripts/cluster" down "$WORK/servers"
    ! mountpoint --quiet "$SYSTEM" || umount --lazy "$SYSTEM"
    rm -rf "$WORK"
}
trap clean_up EXIT

# Runs a command in the container.
inside() { nsenter --all --target "$CONTAINER" --root --wd=/ "$@" </dev/null; }
show_log() { inside journalctl --no-pager -n 30; }

# Creates a system once, and a copy of it in $SYSTEM: unpack_system [FURTHER,PACKAGES]
unpack_system() {
    local image=$PACKAGES/system-${1:-minimal}.tar
    if [ ! -e "$image" ]; then
        mmdebstrap --quiet --variant=minbase --include="systemd,systemd-sysv,dbus,sudo${1:+,procps,adduser,logrotate,rpm,$1}" \
            "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$PACKAGES/new.tar"
        mv "$PACKAGES/new.tar" "$image"
    fi
    # Some disks need most of a minute to remove so many files.
    mount --mkdir -t tmpfs -o mode=755 tmpfs "$SYSTEM"
    tar -xf "$image" -C "$SYSTEM"
    mkdir "$SYSTEM/packages"
    cp "$PACKAGES"/pgbalancer* "$SYSTEM/packages"
}

start_container() {
    "${ON_HOST[@]}" systemd-nspawn --quiet --register=no --keep-unit --directory="$SYSTEM" --boot \
        </dev/null >"$WORK/boot.log" 2>&1 &
    MANAGER=$!
    wait_for 60 'the first process of the container' pgrep -x -P "$MANAGER" systemd
    CONTAINER=$(pgrep -x -P "$MANAGER" systemd)
}

boot_system() {
    start_container
    wait_for 60 'the start of the container' inside systemctl is-active multi-user.target
}

# Shuts the container down.
halt_system() {
    kill "$MANAGER"
    wait "$MANAGER" || true
    CONTAINER=
}

# Removes the container and the servers.
remove_system() {
    halt_system
    umount --lazy "$SYSTEM"
    "$ROOT/scripts/cluster" down "$WORK/servers"
}

# Boots a system in which pgpool-II serves the primary: boot_with_pgpool FURTHER_PACKAGE
boot_with_pgpool() {
    start_servers
    unpack_system "pgpool2,$1"
    cat >>"$SYSTEM/etc/pgpool2/pgpool.conf" <<-END
	port = $PORT
	pcp_port = $(free_port)
	backend_hostname0 = '127.0.0.1'
	backend_port0 = $PRIMARY
	backend_weight0 = 1
	END
    boot_system
}

# The package takes over the service and configuration of pgpool2, and gives them back.
replaces_pgpool() {
    answers() { sql postgres 'SHOW POOL_VERSION' | grep "$1"; }
    check 'pgpool-II runs' wait_for 30 'pgpool-II' answers '^4\.'
    check 'the package is installed beside pgpool2' inside dpkg -i "/packages/pgbalancer_${VERSIONS[0]}_$ARCH.deb"
    check 'the service pgpool2 runs pgbalancer' wait_for 30 'pgbalancer' answers pgbalancer
    check 'the package is upgraded' inside dpkg -i "/packages/pgbalancer_${VERSIONS[1]}_$ARCH.deb"
    check 'no second service starts at the next boot' no starts_at_boot
    check 'the package is removed' inside dpkg --purge pgbalancer
    check 'the service pgpool2 runs pgpool-II again' wait_for 30 'pgpool-II' answers '^4\.'
    check 'all files have their names again' no compgen -G "$SYSTEM/usr/sbin/*.pgpool2"
    check 'pgpool2 can be removed' inside dpkg --purge pgpool2
}

# Adds the servers and free ports to the configuration of a new installation.
edit_configuration() {
    PORT=$(free_port)
    REST=$(free_port)
    sed -i "s/^backend_hostname0 = .*/backend_hostname0 = '127.0.0.1'\nbackend_port0 = $PRIMARY/
        s/^#backend_hostname1 = .*/backend_hostname1 = '127.0.0.1'\nbackend_port1 = $STANDBY/
        s/^port = .*/port = $PORT\npcp_port = $(free_port)\nrest_api_port = $REST/" "$CONF"
    sed -i 's/change-me/secret/' "$SYSTEM/etc/pgbalancer/pool_passwd"
}

# Edits the new configuration, starts the service, and upgrades it under load: serves INSTALL_COMMAND UPGRADE_COMMAND
serves() {
    check 'the package is installed' inside sh -c "$1"
    check 'it has the licences of the libraries' has_notices
    check 'it has an SBOM' is_complete_sbom "$SYSTEM/usr/share/pgbalancer/pgbalancer.cdx.json"
    check 'it has the files for Prometheus and Grafana' ls "$SYSTEM"/usr/share/pgbalancer/{alert-rules.yml,grafana-dashboard.json}
    edit_configuration
    check 'the installation alone starts nothing at the next boot' no starts_at_boot
    check 'the service starts' inside systemctl enable --now pgbalancer
    check 'the first query succeeds' sql app 'CREATE TABLE IF NOT EXISTS t AS SELECT 1'
    check 'changes need a credential' needs_credential
    check 'bctl works for root' inside bctl -p "$REST" reload
    check 'bctl works for the user of the service' inside runuser -u postgres -- bctl -p "$REST" reload
    check 'bctl changes nothing for other users' no inside runuser -u nobody -- bctl -p "$REST" reload
    upgrades_under_load "$2"
    # The container shares the network of this machine, so systemd-nspawn withholds CAP_NET_ADMIN from it.
    check 'the supervisor keeps CAP_NET_RAW in the upgrade' diff <(permitted "$(main_process)") <(echo 0000000000002000)
    check 'its children have none' wait_for 30 'the children' children_have_no_capabilities
}

# Prints the distinct masks of the capabilities that these processes may use: permitted PID...
permitted() { inside awk '$1 == "CapPrm:" { print $2 }' $(printf '/proc/%s/status ' "$@") | sort -u; }
children_have_no_capabilities() { [ "$(permitted $(inside pgrep -P "$(main_process)"))" = 0000000000000000 ]; }

# A crashed primary returns as a standby when systemd starts it, and a sound server starts unchanged.
rejoins() {
    local a=$(free_port) b=$(free_port) version name
    REST=$(free_port)
    on() { "$PSQL" -X -A -t -h 127.0.0.1 -p "$1" -U postgres -c "$2"; }
    is_true() { [ "$(on "$@")" = t ]; }
    check 'pgpool2 is removed' inside dpkg --purge pgpool2
    check 'the package is installed' inside dpkg -i "/packages/pgbalancer_${VERSIONS[0]}_$ARCH.deb"
    version=$(ls "$SYSTEM/usr/lib/postgresql")
    check 'a primary and a standby start' inside sh -ec "
        pg_createcluster $version a -p $a --start -- --data-checksums --auth=trust
        pg_createcluster $version b -p $b -- --auth=trust
        rm -r /var/lib/postgresql/$version/b
        runuser -u postgres -- pg_basebackup -h 127.0.0.1 -p $a -c fast -R -D /var/lib/postgresql/$version/b
        systemctl start postgresql@$version-b"
    check 'init creates the roles' inside pgbalancer init --force --primary "127.0.0.1:$a" --standby "127.0.0.1:$b" --port "$PORT" \
        --superuser=postgres --promote=pgbalancer --set "pcp_port=$(free_port)" --set "rest_api_port=$REST"
    check 'the service starts' inside systemctl restart pgbalancer
    inside sh -c 'echo "127.0.0.1 $(uname -n)" >>/etc/hosts'
    inside chown root:root "/var/lib/postgresql/$version"
    install_on() { inside sh -c "pgbalancer init --print-rejoin | pgbalancer rejoin --install -D /etc/postgresql/$version/$*"; }
    for name in b a; do
        check "server $name is set up" install_on "$name" --restart
    done
    check 'the standby streams again' wait_for 60 'the standby' is_true "$a" 'SELECT true FROM pg_stat_replication'
    is_attached() { inside bctl -p "$REST" nodes list | grep -cwE 'up|waiting' | grep 2; }
    check 'both nodes are up' wait_for 60 'the standby' is_attached
    names_nodes() { [ "$(inside bctl -p "$REST" doctor | grep -c 'rejoin --install')" = "$1" ]; }
    check 'both watches report' wait_for 60 'the reports' names_nodes 0
    sed -i "s/^rest_api_server_token = '/&new/" "$CONF"
    check 'a new token is loaded' inside bctl -p "$REST" reload
    check 'doctor names both nodes' names_nodes 2
    check 'server b gets the token without a restart' install_on b
    check 'the package is upgraded' inside dpkg -i "/packages/pgbalancer_${VERSIONS[1]}_$ARCH.deb"
    check 'server a gets the token, and a new watch' grep 'with the new program' <(install_on a 2>&1)
    check 'both watches report again' wait_for 60 'the reports' names_nodes 0
    inside systemctl kill --signal=KILL "postgresql@$version-a"
    check 'the standby is promoted' wait_for 60 'the failover' is_true "$b" 'SELECT NOT pg_is_in_recovery()'
    check 'it accepts a write' on "$b" 'CREATE TABLE later AS SELECT 1'
    inside systemctl stop pgbalancer
    echo REJOIN_OPTIONS=--timeout=1 >"$SYSTEM/etc/default/pgbalancer-rejoin"
    is_repeated() { inside systemctl is-active 'pgbalancer-retry-*'; }
    for name in "postgresql@$version-a" postgresql; do
        check 'the old primary does not start without pgbalancer' no inside systemctl restart "postgresql@$version-a"
        check 'its start will be repeated' is_repeated
        inside systemctl stop "$name"
        check "but not after a stop of $name" wait_for 3 'the end of the attempts' no is_repeated
    done
    check 'the new primary starts' inside systemctl start "postgresql@$version-b"
    check 'the old one fails again' no inside systemctl start "postgresql@$version-a"
    has_failed_often() { [ "$(inside journalctl -u "postgresql@$version-a" | grep -c 'status=75')" -ge 5 ]; }
    check 'and so do two further attempts' wait_for 60 'the attempts' has_failed_often
    rm "$SYSTEM/etc/default/pgbalancer-rejoin"
    inside systemctl start pgbalancer
    check 'it follows the new one' wait_for 60 'the write' is_true "$a" 'SELECT pg_is_in_recovery() FROM later'
    check 'both nodes are up again' wait_for 60 'the old primary' is_attached
    check 'a switchover succeeds' inside bctl -p "$REST" nodes promote 0 --yes
    check 'the watch starts the stopped service' wait_for 60 'the standby' is_true "$b" 'SELECT pg_is_in_recovery()'
    check 'its node is up' wait_for 60 'the standby' is_attached
    inside systemctl kill --signal=STOP "postgresql@$version-a"
    check 'a frozen primary is replaced' wait_for 60 'the failover' is_true "$b" 'SELECT NOT pg_is_in_recovery()'
    inside systemctl kill --signal=CONT "postgresql@$version-a"
    check 'it rejoins when it wakes' wait_for 60 'the standby' is_true "$a" 'SELECT pg_is_in_recovery()'
}

# rpm cannot resolve the dependencies on Debian, so this compares them with the libraries of the program.
rpm_requires_libraries() {
    diff <(objdump -p "$PROGRAM" | awk '$1 == "NEEDED" { print $2 }' | sort) \
        <(rpm -qp --requires "$PACKAGES/pgbalancer-${VERSIONS[0]}"-*.rpm | sed -n 's/()(64bit)$//p' | sort)
}

select_program
ARCH=$(dpkg --print-architecture)
VERSIONS=(1.0.0 1.0.1)
# The new package must be newer than any old one.
[ "${1:-}" != --upgrade-from ] || VERSIONS=(999.0.0)
[ "${1:-}" != --reboots ] || VERSIONS=(1.0.0)
mkdir -p "$PACKAGES"
rm -f "$PACKAGES"/pgbalancer*
for version in "${VERSIONS[@]}"; do
    check "version $version is packaged" env VERSION="$version" make -C "$ROOT" packages
done
case ${1:-} in
--rejoin) boot_with_pgpool postgresql; rejoins; exit ;;
--setup) setup_on_clean_host; setup_beside_pgpool; exit ;;
--reboots) reboots; exit ;;
--minimal) setup_on_minimal_host; exit ;;
--upgrade-from) upgrades_from "${2:?needs a commit or a package}"; exit ;;
esac
boot_with_pgpool postgresql-client
replaces_pgpool

echo 'Debian package'
serves "dpkg -i /packages/pgbalancer_${VERSIONS[0]}_$ARCH.deb" "dpkg -i /packages/pgbalancer_${VERSIONS[1]}_$ARCH.deb"
check 'the package is removed' inside dpkg --remove pgbalancer
check 'the service has stopped' no sql app 'SELECT 1'
check 'the configuration is kept' [ -e "$SYSTEM/etc/pgbalancer/pgbalancer.conf" ]
check 'the package is purged' inside dpkg --purge pgbalancer
check 'the configuration is removed' [ ! -e "$SYSTEM/etc/pgbalancer" ]

echo 'RPM package'
check 'it requires the libraries of the program' rpm_requires_libraries
serves "rpm -i --nodeps /packages/pgbalancer-${VERSIONS[0]}-*.rpm" "rpm -U --nodeps /packages/pgbalancer-${VERSIONS[1]}-*.rpm"
check 'the package is removed' inside rpm -e pgbalancer
check 'the service has stopped' no sql app 'SELECT 1'
check 'the edited configuration is saved' [ -e "$CONF.rpmsave" ]
remove_system

setup_on_clean_host
setup_beside_pgpool
echo "all passed in $SECONDS s"
