#!/usr/bin/env bash
# Builds the container image and runs it as Kubernetes does, with the settings of the Helm chart: make packages-check
#
# The root file system is read-only, the user has no name, and the network is that of this machine. PROGRAM selects the
# program in the image; the default is the debug build. Also checks the chart, and that packaging/kubernetes.yaml is the
# chart with its default values (update it with UPDATE_MANIFEST=1).
set -euo pipefail
. "$(dirname "$0")/packages_common"

"$ROOT/scripts/need" packages image image-check
HELM=$TARGET/helm/bin/helm
CHART=$ROOT/packaging/helm/pgbalancer
STATE=/opt/bitnami/pgpool/tmp
SCRIPTS=/opt/bitnami/scripts/pgpool
STORAGE=(buildah --root "$WORK/storage" --runroot "$WORK/run" --storage-driver overlay)

clean_up() {
    [ -z "${CONTAINER:-}" ] || kill -9 "$CONTAINER" 2>/dev/null || true
    [ ! -d "$WORK/servers" ] || "$ROOT/scripts/cluster" down "$WORK/servers"
    [ -z "${SYSTEM:-}" ] || { umount -R "$SYSTEM"; "${STORAGE[@]}" rm --all >/dev/null; }
    rm -rf "$WORK"
}
trap clean_up EXIT
show_log() { cat "$WORK/log"; }

render() { "$HELM" template pgbalancer "$CHART" "$@"; }

check_chart() {
    check 'Helm accepts the chart' "$HELM" lint --strict "$CHART"
    render >"$WORK/default.yaml"
    [ -z "${UPDATE_MANIFEST:-}" ] || cp "$WORK/default.yaml" "$ROOT/packaging/kubernetes.yaml"
    check 'packaging/kubernetes.yaml is up to date' diff "$ROOT/packaging/kubernetes.yaml" "$WORK/default.yaml"
    check 'one replica needs no strict reads' no grep strict <(render --set replicas=1)
    check 'large numbers keep their digits' grep '"10000000"' <(render -f - <<<'parameters: {delay_threshold: 10000000}')
    render --set tlsSecret=tls,adminSecret=admin,service.type=LoadBalancer,nodeSelector.disk=fast >"$WORK/more.yaml"
    check 'the Service for clients has no management port' \
        no grep 'targetPort: http' <(sed -n '/type: LoadBalancer/,/^---/p' "$WORK/more.yaml")
    check 'Kubernetes accepts the manifests' "$TARGET/venv/bin/kubernetes-validate" --strict "$WORK/default.yaml" "$WORK/more.yaml"
}

# Writes the environment variables of the chart's container to $WORK/variables.
write_variables() {
    render --set "servers[0].host=127.0.0.1,servers[0].port=$PRIMARY,servers[1].host=127.0.0.1,servers[1].port=$STANDBY" \
        --set "adminSecret=admin,drainSeconds=2,parameters.port=$PORT,parameters.rest_api_port=$REST,parameters.pcp_port=$(free_port)" |
        "$TARGET/venv/bin/python" -c '
import sys, yaml
secret = {"username": "pgbalancer", "password": "secret"}
deployment = next(part for part in yaml.safe_load_all(sys.stdin) if part["kind"] == "Deployment")
for variable in deployment["spec"]["template"]["spec"]["containers"][0]["env"]:
    address = "fieldRef" in variable.get("valueFrom", {}) and "127.0.0.1"
    value = variable.get("value") or address or secret[variable["valueFrom"]["secretKeyRef"]["key"]]
    print(variable["name"] + "=" + value)' >"$WORK/variables"
}

# in_image COMMAND...: replaces this process by a command in the image, run by a user without a name.
in_image() {
    local variables
    mapfile -t variables <"$WORK/variables"
    exec env --ignore-environment PATH=/usr/sbin:/usr/bin:/sbin:/bin "${variables[@]}" \
        chroot --userspec=12345:0 --groups=0 "$SYSTEM" "$@" </dev/null
}

mount_image() {
    local container
    container=$("${STORAGE[@]}" from "oci-archive:$PACKAGES/pgbalancer-image.tar")
    SYSTEM=$("${STORAGE[@]}" mount "$container")
    cp /etc/hosts "$SYSTEM/etc/hosts"
    mount --bind "$SYSTEM" "$SYSTEM"
    mount -o remount,ro,bind "$SYSTEM"
    mount -t tmpfs -o mode=1777 tmpfs "$SYSTEM$STATE"
    mount --rbind /dev "$SYSTEM/dev"
    mount --make-rslave "$SYSTEM/dev"
    mount -t proc proc "$SYSTEM/proc"
}

REST=$(free_port)
check_chart
rm -f "$PACKAGES"/pgbalancer*
check 'the image is built' "$ROOT/scripts/image"
check 'the image has at most 80 MB' [ "$(stat -c %s "$PACKAGES/pgbalancer-image.tar")" -le 80000000 ]
start_servers
write_variables
mount_image
check 'the image has the licences of the libraries' has_notices
(in_image "$SCRIPTS/entrypoint.sh" "$SCRIPTS/run.sh") >"$WORK/log" 2>&1 &
CONTAINER=$!
check 'the first query succeeds' wait_for 30 'the first query' sql app 'SELECT 1'
ready() { curl --silent --fail "http://127.0.0.1:$REST/$1"; }
check 'the liveness probe succeeds' ready healthz
check 'the readiness probe succeeds' wait_for 30 'readiness' ready readyz
in_image_once() { (in_image "$@"); }
check 'the health check of the image succeeds' in_image_once "$SCRIPTS/healthcheck.sh"
check 'changes need a credential' needs_credential
check 'bctl works in the container' in_image_once bctl -p "$REST" reload
check 'the user of adminSecret logs in' curl --silent --fail -H 'Host: pgbalancer-management' \
    -d '{"username": "pgbalancer", "password": "secret"}' "http://127.0.0.1:$REST/api/v1/auth/login"
check 'psql connects over the socket' in_image_once psql -h "$STATE" -p "$PORT" -U postgres -d postgres -c 'SELECT 1'

PGPASSWORD=app "$PSQL" -X -h 127.0.0.1 -p "$PORT" -U app -d postgres -c 'SELECT pg_sleep(60)' >/dev/null 2>&1 &
sleep 1
kill "$CONTAINER"
check 'the container stops within 5 s of SIGTERM, with a busy client' wait_for 5 'the end' no kill -0 "$CONTAINER"
echo "all passed in $SECONDS s"
