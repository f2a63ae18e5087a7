#!/usr/bin/env bash
# Builds the container image and runs it as Kubernetes does, with the settings of the Helm chart: make packages-check
#
# The root file system is read-only, the user has no name, and the network is that of this machine. PROGRAM selects the
# program in the image; the default is the debug build. Also checks the chart, and that packaging/kubernetes.yaml is the
# chart with its default values (update it with UPDATE_MANIFEST=1).
set -euo pipefail
. "$(dirname "$0")/packages_common"

"$ROOT/scripts/need" packages image image-check sbom
HELM=$TARGET/helm/bin/helm
CHART=$ROOT/packaging/helm/pgbalancer
STATE=/opt/bitnami/pgpool/tmp
SCRIPTS=/opt/bitnami/scripts/pgpool
STORAGE=(buildah_in "$WORK")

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
    check 'one replica needs no strict reads' no grep '"strict"' <(render --set replicas=1)
    check 'the access rules cannot be switched off' no render --set parameters.enable_pool_hba=false
    check 'large numbers keep their digits' grep '"10000000"' <(render -f - <<<'parameters: {delay_threshold: 10000000}')
    render --set tlsSecret=tls,adminSecret=admin,service.type=LoadBalancer,nodeSelector.disk=fast \
        --set 'serverCA.secret=ca,poolHba=host all all all md5' >"$WORK/more.yaml"
    render --set serverCA.configMap=ca,poolHbaSecret=rules >>"$WORK/more.yaml"
    render -f "$CHART/examples/cloudnative-pg.yaml" -f "$ROOT/tests/data/chart-extras.yaml" --set election=false >>"$WORK/more.yaml"
    check 'all annotations and labels arrive' [ "$(grep -c 'example.org/of' "$WORK/more.yaml")" = 4 ]
    check 'new rules restart the pods' \
        no grep -F "$(grep checksum/pool-hba "$WORK/default.yaml")" "$WORK/more.yaml"
    check 'the Service for clients has no management port' \
        no grep 'targetPort: http' <(sed -n '/type: LoadBalancer/,/^---/p' "$WORK/more.yaml")
    check 'Kubernetes accepts the manifests' "$TARGET/venv/bin/kubernetes-validate" --strict "$WORK/default.yaml" "$WORK/more.yaml"
}

# create_object KIND/NAME KEY VALUE: a value of a Secret or ConfigMap.
create_object() { install -D /dev/stdin "$WORK/objects/$1/$2" < <(printf %s "$3"); }

# Writes the variables of the chart's container to $WORK/variables, and its files to /config: prepare_pod [OPTION_OF_HELM...]
prepare_pod() {
    rm -rf "$SYSTEM"/config/*
    render --set "servers[0].host=127.0.0.1,servers[0].port=$PRIMARY,servers[1].host=127.0.0.1,servers[1].port=$STANDBY" \
        --set "adminSecret=admin,drainSeconds=2,parameters.port=$PORT,parameters.rest_api_port=$REST,parameters.pcp_port=$(free_port)" "$@" |
        "$TARGET/venv/bin/python" "$ROOT/tests/clients/pod.py" "$SYSTEM" "$WORK/objects" >"$WORK/variables"
}

# in_image COMMAND...: replaces this process by a command in the image, run by a user without a name.
in_image() {
    local variables
    mapfile -d '' variables <"$WORK/variables"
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
    mount -t tmpfs -o mode=755 tmpfs "$SYSTEM/config"
    mount --rbind /dev "$SYSTEM/dev"
    mount --make-rslave "$SYSTEM/dev"
    mount -t proc proc "$SYSTEM/proc"
}

start_container() {
    rm -rf "${SYSTEM:?}$STATE"/*
    (in_image "$SCRIPTS/entrypoint.sh" "$@") >"$WORK/log" 2>&1 &
    CONTAINER=$!
}

stop_container() {
    kill "$CONTAINER"
    check 'the container stops' wait "$CONTAINER"
}

# Gives both servers the self-signed certificate $WORK/server.crt.
secure_servers() {
    local port
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=server \
        -addext subjectAltName=IP:127.0.0.1 -keyout "$WORK/server.key" -out "$WORK/server.crt" 2>/dev/null
    chown "$SERVER_USER" "$WORK/server.key"
    for port in "$PRIMARY" "$STANDBY"; do
        "$PSQL" -X -q -o /dev/null -h 127.0.0.1 -p "$port" -U postgres -c "ALTER SYSTEM SET ssl_cert_file = '$WORK/server.crt'" \
            -c "ALTER SYSTEM SET ssl_key_file = '$WORK/server.key'" -c 'ALTER SYSTEM SET ssl = on' -c 'SELECT pg_reload_conf()'
        wait_for 30 TLS "$PSQL" -X "host=127.0.0.1 port=$port user=postgres sslmode=require" -c ''
    done
}

# prints PATTERN COMMAND...
prints() { grep "$1" <("${@:2}" 2>&1); }

check_mounted_files() {
    create_object Secret/ca root.pem "$(<"$WORK/server.crt")"
    create_object Secret/ca ca.key private
    create_object Secret/tls tls.crt "$(<"$WORK/server.crt")"
    create_object Secret/tls tls.key "$(<"$WORK/server.key")"
    # The recipe for managed servers in doc/container.md.
    prepare_pod --set 'serverCA.secret=ca,serverCA.key=root.pem,tlsSecret=tls,parameters.auth_query=' \
        --set 'election=false,poolHba=hostssl all app all password'
    start_container
    check 'a pod with serverCA and poolHba gets ready' wait_for 30 'readiness' ready readyz
    check 'it serves a client' sql app 'SELECT 1'
    check 'it verifies the servers' grep "^backend_sslmode = 'verify-full'" "$SYSTEM$STATE/pgpool.conf"
    check 'it has no auth_query' grep "^auth_query = ''" "$SYSTEM$STATE/pgpool.conf"
    check 'it applies the rules' prints 'no pool_hba.conf entry' sql postgres 'SELECT 1'
    check 'it lacks the key of the CA' no grep -r private "$SYSTEM/config/server-ca"
    stop_container

    prepare_pod --set sslmode=verify-full,election=false
    start_container
    check 'the public CAs do not accept these servers' wait_for 30 'the refusal' grep 'certificate verify failed' "$WORK/log"
    check 'that pod is alive' wait_for 30 'liveness' ready healthz
    check 'it is not ready, and tells why' wait_for 30 'the reason' \
        prints 'TLS with the primary fails' curl --silent "http://127.0.0.1:$REST/readyz"
    stop_container
}

check_database_url() {
    # Not a loopback address, so the rules for other hosts apply.
    local address
    read -r address _ < <(hostname -I)
    check 'this machine has a network address' [ -n "$address" ]
    rm -rf "$SYSTEM"/config/*
    remote_sql() { "$PSQL" -X -w "host=$address port=$PORT user=app dbname=postgres $1" -c 'SHOW POOL_NODES'; }
    printf '%s\0' "DATABASE_URL=postgres://app:app@127.0.0.1:$PRIMARY/postgres postgres://127.0.0.1:$STANDBY" \
        "PGPOOL_PARAMS_PORT=$PORT" "PGPOOL_PARAMS_REST_API_PORT=$REST" >"$WORK/variables"
    start_container
    check 'a container with DATABASE_URL gets ready' wait_for 30 'readiness' ready readyz
    check 'it serves other hosts with TLS, and has the standby' prints " $STANDBY " remote_sql 'password=app sslmode=require'
    check 'it takes no password without TLS' prints 'no pool_hba.conf entry' remote_sql 'password=app sslmode=disable'
    check 'it refuses a wrong password' prints 'authentication failed' remote_sql 'password=wrong sslmode=require'
    check 'it stays ready' ready readyz
    check 'its log lacks the password' no grep app:app "$WORK/log"
    check 'its health check succeeds' in_image_once "$SCRIPTS/healthcheck.sh"
    check 'changes need a credential' needs_credential
    check 'bctl works in it' in_image_once bctl -p "$REST" reload
    stop_container

    echo 'hostssl all other all password' >"$SYSTEM/config/pool_hba.conf"
    start_container
    check 'mounted rules apply with DATABASE_URL' wait_for 30 'the refusal' prints 'no pool_hba.conf entry' sql app 'SELECT 1'
    stop_container
}

# A busy container must not be restarted, but a hanging one must.
check_health() {
    local client
    prepare_pod --set election=false,parameters.num_init_children=1,parameters.sessions_per_child=1,parameters.reserved_connections=0
    start_container
    check 'a pod with one client slot gets ready' wait_for 30 'readiness' ready readyz
    PGPASSWORD=app "$PSQL" -X -h 127.0.0.1 -p "$PORT" -U app -d postgres -c 'SELECT pg_sleep(60)' >/dev/null 2>&1 &
    client=$!
    check 'a client takes the slot' wait_for 30 'the client' prints 'all client slots' curl --silent "http://127.0.0.1:$REST/readyz"
    check 'the liveness probe needs no slot' ready healthz
    check 'the health check of the image needs none' in_image_once timeout 20 "$SCRIPTS/healthcheck.sh"
    kill -STOP "$CONTAINER"
    check 'it fails if the supervisor hangs' prints 'has not responded' in_image_once "$SCRIPTS/healthcheck.sh"
    kill -CONT "$CONTAINER"
    kill "$client"
    stop_container
    check 'it fails after the stop' no in_image_once "$SCRIPTS/healthcheck.sh"
}

select_program
REST=$(free_port)
check_chart
rm -f "$PACKAGES"/pgbalancer*
check 'the image is built' "$ROOT/scripts/image"
check 'the image has at most 80 MB' [ "$(stat -c %s "$PACKAGES/pgbalancer-image.tar")" -le 80000000 ]
start_servers
mount_image
for secret in pgbalancer-login admin; do
    create_object "Secret/$secret" username pgbalancer
    create_object "Secret/$secret" password secret
done
prepare_pod
check 'the image has the public CAs' grep -q 'BEGIN CERTIFICATE' "$SYSTEM/etc/ssl/certs/ca-certificates.crt"
check 'the image has the licences of the libraries' has_notices
check 'its SBOM has the libraries of the program' is_complete_sbom "$PACKAGES/pgbalancer-image.cdx.json"
check 'and the packages of Debian' grep -q 'pkg:deb/debian/libssl3@' "$PACKAGES/pgbalancer-image.cdx.json"
start_container "$SCRIPTS/run.sh"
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
check 'the role of the checks is no client' prints 'pool_hba.conf' in_image_once psql -h "$STATE" -p "$PORT" -U pgbalancer -d postgres
check 'psql connects over the socket' in_image_once psql -h "$STATE" -p "$PORT" -U postgres -d postgres -c 'SELECT 1'

PGPASSWORD=app "$PSQL" -X -h 127.0.0.1 -p "$PORT" -U app -d postgres -c 'SELECT pg_sleep(60)' >/dev/null 2>&1 &
sleep 1
kill "$CONTAINER"
check 'the container stops within 5 s of SIGTERM, with a busy client' wait_for 5 'the end' no kill -0 "$CONTAINER"

check_health
secure_servers
check_mounted_files
check_database_url
echo "all passed in $SECONDS s"
