#!/bin/sh
# Succeeds if pgbalancer answers over its Unix-domain socket.
for config in /opt/bitnami/pgpool/tmp/pgbalancer-url.*/pgbalancer.conf; do
    # With DATABASE_URL, each login needs a password.
    [ ! -e "$config" ] || exec pg_isready --quiet -h /opt/bitnami/pgpool/tmp -U healthcheck \
        -p "$(sed -n "s/^port = '\(.*\)'/\1/p" "$config")"
done
port=${PGPOOL_PORT_NUMBER:-${PGPOOL_PARAMS_PORT:-5432}}
user=${PGPOOL_POSTGRES_USERNAME:-${POSTGRES_USERNAME:-${PGPOOL_PARAMS_SR_CHECK_USER:-postgres}}}
exec psql -X -A -t -h /opt/bitnami/pgpool/tmp -p "$port" -U "$user" -d postgres \
    -c 'SHOW POOL_NODES' >/dev/null
