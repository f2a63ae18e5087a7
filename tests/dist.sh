#!/usr/bin/env bash
# Checks the files of make dist, and serves a URL with the program of the archive: make dist-check
#
# The program runs as an ordinary user in the smallest Debian system, with only the libraries that doc/install.md names.
set -euo pipefail
. "$(dirname "$0")/packages_common"

"$ROOT/scripts/need" packages image chart
FILES=$TARGET/release-files
NAME=pgbalancer-$(source_version)
SYSTEM=$WORK/system

clean_up() {
    [ -z "${SERVICE:-}" ] || kill -9 "$SERVICE" 2>/dev/null || true
    [ ! -d "$WORK/servers" ] || "$ROOT/scripts/cluster" down "$WORK/servers"
    ! mountpoint --quiet "$SYSTEM" || umount --lazy "$SYSTEM"
    rm -rf "$WORK"
}
trap clean_up EXIT
show_log() { cat "$WORK/log" 2>/dev/null; }

[ -e "$FILES/SHA256SUMS" ] || die "$FILES has no release: run make dist first"
cd "$FILES"
check 'each file has its checksum' diff SHA256SUMS <(sha256sum pgbalancer*)
check 'the Debian package has the version' [ "pgbalancer-$(dpkg-deb --field ./*.deb Version)" = "$NAME" ]
check 'the RPM has the version' [ "$(rpm -qp --queryformat '%{name}-%{version}' ./*.rpm)" = "$NAME" ]
check 'the chart selects that image' grep -F "pgbalancer:$(source_version)" <("$TARGET/helm/bin/helm" template "$NAME-chart.tgz")
check 'the image is an OCI archive' tar -tf "$NAME"-image-*.tar index.json
for file in "$NAME.cdx.json" "$NAME"-image-*.cdx.json; do check "$file is an SBOM" is_complete_sbom "$file"; done
check 'the source has the dashboard' tar -tf "$NAME-source.tar.gz" "$NAME/Cargo.lock" "$NAME/web/dist/app.js"

mount --mkdir -t tmpfs -o mode=755 tmpfs "$SYSTEM"
libraries=$(sed -n 's/^ *sudo apt install \(lib.*\)/\1/p' "$ROOT/doc/install.md")
check "Debian is installed with $libraries" mmdebstrap --quiet --variant=minbase --include="$libraries" bookworm "$SYSTEM"
mount -t proc proc "$SYSTEM/proc"
echo '127.0.0.1 localhost' >"$SYSTEM/etc/hosts"
tar -xf "$NAME"-linux-*.tar.gz -C "$SYSTEM/opt" --strip-components=1
check 'the archive has the licences and the SBOM' ls "$SYSTEM"/opt/share/pgbalancer/{COPYING,third-party-notices.txt,pgbalancer.cdx.json}

start_servers
REST=$(free_port)
INSIDE=(env --ignore-environment "$(command -v chroot)" --userspec=nobody:nogroup "$SYSTEM")
"${INSIDE[@]}" /opt/bin/pgbalancer "postgres://app:app@127.0.0.1:$PRIMARY/postgres" "postgres://127.0.0.1:$STANDBY" \
    --port "$PORT" --set "rest_api_port=$REST" </dev/null >"$WORK/log" 2>&1 &
SERVICE=$!
check 'its program serves a URL' wait_for 60 'the first query' sql app 'SELECT 1'
PGSSLMODE=require check 'a client writes with TLS' sql app 'CREATE TABLE t AS SELECT 1'
check 'the standby serves reads' wait_for 60 'a read' reads_on_standby
check 'the dashboard is served' curl --silent --fail "http://127.0.0.1:$REST/"
check 'bctl works' "${INSIDE[@]}" /opt/bin/bctl -p "$REST" nodes list
kill "$SERVICE"
check 'the program stops' wait "$SERVICE"
SERVICE=
echo "all passed in $SECONDS s"
